"""Serves a copy of Debian's WordPress from the current directory, and runs its editors. See ../README.md."""

import getpass
import json
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from string import Template

from editors import edit, request

EDITORS = 8
START_SECONDS = 60
SOURCES = Path(__file__).parent
POSTS = "/wp-json/wp/v2/posts?per_page=2"


def missing_files(folder, names):
    """Debian links to files of packages that it only recommends."""
    return [name for name in names if not Path(folder, name).exists()]


def setup():
    shutil.copytree("/usr/share/wordpress", "site", ignore=missing_files)
    shutil.copytree(SOURCES / "mu-plugins", "site/wp-content/mu-plugins")
    shutil.copy(SOURCES / "wp-config.php", "site")
    site = subprocess.check_output(["php", SOURCES / "setup.php", str(EDITORS)], cwd="site")
    Path("site.json").write_bytes(site)


@contextmanager
def running(command):
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def serving(port):
    folder = Path.cwd()
    for name in ["fpm.conf", "nginx.conf"]:
        template = Template((SOURCES / name).read_text())
        Path(name).write_text(template.safe_substitute(account=getpass.getuser(), folder=folder, port=port))
    fpm = [os.environ["PHP_FPM"], "--nodaemonize", "--allow-to-run-as-root", "--fpm-config", folder / "fpm.conf"]
    nginx = [os.environ["NGINX"], "-e", "stderr", "-p", folder, "-c", "nginx.conf"]
    with running(fpm), running(nginx):
        wait_until_served(port)
        yield


def wait_until_served(port):
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        with suppress(ConnectionError):
            if request(port, "GET", POSTS)[0] == 200:
                return
        time.sleep(0.1)
    raise TimeoutError("WordPress does not answer")


def main():
    mode, _, database_port, server_port, users_port = sys.argv[1:]
    os.environ.update(DATABASE_PORT=database_port, USERS_PORT=users_port)
    if mode == "direct":
        setup()
    site = json.loads(Path("site.json").read_text())
    with serving(int(server_port)), ThreadPoolExecutor(EDITORS) as pool:
        editors = [pool.submit(edit, mode, int(users_port), site, number) for number in range(EDITORS)]
        while wait(editors, timeout=1).not_done:
            for path in [POSTS, "/wp-cron.php"]:
                status, _ = request(int(users_port), "GET", path)
                if status != 200:
                    print("FAILED", path, status)
    for editor in editors:
        if error := editor.exception():
            print("FAILED", repr(error))


main()
