"""Reaches its end with an open transaction. Its forked child begins another, and lives on.

The argument is `django`, `sqlalchemy` or `asyncio`.
"""

import asyncio
import contextvars
import os
import sys
import time

import atone
import atone.sqlalchemy
import django
import pymysql
from django.conf import settings
from django.db import connections
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

CHILD_SECONDS = 180
IS_POSTGRES = os.environ["FAMILY"] == "postgres"
PORT = int(os.environ["PROXY_PORT"])
ADDRESS = f"app:app-password@127.0.0.1:{PORT}/shop"
WAY = sys.argv[1]


def set_up():
    if WAY == "django":
        pymysql.version_info = (2, 2, 7, "final", 0)
        pymysql.install_as_MySQLdb()
        database = {"HOST": "127.0.0.1", "PORT": PORT, "NAME": "shop", "USER": "app", "PASSWORD": "app-password"}
        database["ENGINE"] = "django.db.backends." + ("postgresql" if IS_POSTGRES else "mysql")
        settings.configure(INSTALLED_APPS=["atone.django"], DATABASES={"default": database})
        django.setup()
    elif WAY == "sqlalchemy":
        driver = "postgresql+psycopg" if IS_POSTGRES else "mysql+pymysql"
        atone.sqlalchemy.instrument(create_engine(f"{driver}://{ADDRESS}", poolclass=NullPool))
    else:
        driver = "postgresql+asyncpg" if IS_POSTGRES else "mysql+aiomysql"
        atone.sqlalchemy.instrument(create_async_engine(f"{driver}://{ADDRESS}", poolclass=NullPool))


async def enter_async(block):
    await block.__aenter__()
    return atone.current()


def enter(block):
    block.__enter__()
    return atone.current()


def begin():
    """Leaves a transaction open. Only the owner's connection stays for a child to inherit."""
    block = atone.transaction(timeout=600)
    xid = asyncio.run(enter_async(block)) if WAY == "asyncio" else contextvars.Context().run(enter, block)
    if WAY == "django":
        connections.close_all()
    print("began", os.getpid(), xid, flush=True)


set_up()
begin()
if os.fork() == 0:
    begin()
    # The drivers' finalizers run in this grandchild, and must leave the child's connection alone.
    if os.fork() != 0:
        time.sleep(CHILD_SECONDS)
