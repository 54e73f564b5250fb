"""Writes by the drivers that the package covers only below Django or SQLAlchemy. Each reads first."""

import asyncio
import contextlib
import os

import aiomysql
import psycopg2
import psycopg2.extras
import pymysql

ACCOUNT = {"host": "127.0.0.1", "port": int(os.environ["PROXY_PORT"]), "user": "app", "password": "app-password"}
INSERT = "INSERT INTO entry (id) VALUES (%s)"


def insert(driver, number):
    if driver == "aiomysql":
        return asyncio.run(_insert_by_aiomysql(number))
    if driver == "psycopg2":
        connection = psycopg2.connect(**ACCOUNT, dbname="shop", sslmode="disable")
        cursor = connection.cursor(cursor_factory=psycopg2.extras.RealDictCursor)
    else:
        connection = pymysql.connect(**ACCOUNT, database="shop", ssl_disabled=True)
        cursor = connection.cursor()
    with contextlib.closing(connection):
        cursor.execute("SELECT 1")
        cursor.execute(INSERT, [number])
        connection.commit()


async def _insert_by_aiomysql(number):
    async with aiomysql.connect(**ACCOUNT, db="shop", autocommit=True) as connection, connection.cursor() as cursor:
        await cursor.execute("SELECT 1")
        await cursor.executemany(INSERT, [[number]])
