"""A participant that names no database to the package."""

import os

import asyncpg
import atone.asgi
import psycopg
import uvicorn
from fastapi import FastAPI, Request
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

ADDRESS = f"app:app-password@127.0.0.1:{os.environ['PROXY_PORT']}/shop"

app = FastAPI()
app.add_middleware(atone.asgi.ParticipantMiddleware)


@app.post("/run")
async def run(request: Request):
    for step in await request.json():
        insert = f"INSERT INTO entry (id) VALUES ({step['number']})"
        match step["text"]:
            case "psycopg":
                with psycopg.connect(f"postgres://{ADDRESS}") as connection:
                    connection.execute(insert)
            case "asyncpg":
                async with asyncpg.create_pool(f"postgres://{ADDRESS}", min_size=1) as pool:
                    await pool.execute(insert)
            case "engine":
                with create_engine(f"postgresql+psycopg://{ADDRESS}").begin() as connection:
                    connection.exec_driver_sql(insert)
            case "async-engine":
                async with create_async_engine(f"postgresql+asyncpg://{ADDRESS}").begin() as connection:
                    await connection.exec_driver_sql(insert)
            case _:
                raise RuntimeError("planned")


# After an exception, uvicorn closes the connection without saying so.
uvicorn.run(app, host="127.0.0.1", port=int(os.environ["PORT"]), log_level="error", headers=[("Connection", "close")])
