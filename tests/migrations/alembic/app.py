"""Ten revisions by Alembic. See ../README.md for the arguments."""

import sys
import tempfile
from pathlib import Path

import changes
from alembic import command
from alembic.config import Config

family, port, user, password = sys.argv[1:]
address = f"{user}:{password}@127.0.0.1:{port}/shop"
url = f"{family}+pymysql://{address}"
if family == "postgres":
    url = f"postgresql+psycopg://{address}?options=-csearch_path%3Dshop"

with tempfile.TemporaryDirectory() as versions:
    previous = None
    for name in (change.__name__ for change in changes.ALL):
        script = f"from changes import {name} as upgrade\nrevision, down_revision = {name!r}, {previous!r}\n"
        Path(versions, f"{name}.py").write_text(script)
        previous = name
    config = Config(attributes={"url": url})
    config.set_main_option("script_location", str(Path(__file__).parent))
    config.set_main_option("path_separator", "os")
    config.set_main_option("version_locations", versions)
    command.upgrade(config, "head")
