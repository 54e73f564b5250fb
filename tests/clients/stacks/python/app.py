"""Popular drivers, clients and frameworks. Only Django's database is named to the package."""

import asyncio
import contextlib
import os
import threading
import traceback
from wsgiref.simple_server import WSGIRequestHandler, make_server

import aiohttp
import asyncpg
import atone
import atone.asgi
import atone.sqlalchemy
import methods
import psycopg_pool
import uvicorn
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.urls import path
from fastapi import Depends, FastAPI, Request
from fastapi.responses import PlainTextResponse
from sqlalchemy import BigInteger, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

PORT, PROXY_PORT = int(os.environ["PORT"]), int(os.environ["PROXY_PORT"])
ADDRESS = f"app:app-password@127.0.0.1:{PROXY_PORT}/shop"
INSERT = "INSERT INTO entry (id) VALUES (%s)"

first, second = create_async_engine(f"postgresql+asyncpg://{ADDRESS}"), create_engine(f"postgresql+psycopg://{ADDRESS}")
atone.sqlalchemy.instrument(first)
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    INSTALLED_APPS=["atone.django"],
    MIDDLEWARE=["atone.django.ParticipantMiddleware"],
    ATONE={"FORWARD_TO": ["127.0.0.1"]},
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []},
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "127.0.0.1",
            "PORT": PROXY_PORT,
            "NAME": "shop",
            "USER": "app",
            "PASSWORD": "app-password",
            "CONN_MAX_AGE": None,
        }
    },
)
django_application = get_wsgi_application()

# These read the settings when they are imported.
from rest_framework.decorators import api_view  # noqa: E402
from rest_framework.response import Response  # noqa: E402


@api_view(["POST"])
def add_by_rest_framework(request, number):
    with connection.cursor() as cursor:
        cursor.execute(INSERT, [number])
    return Response(status=204)


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *arguments):
        pass


urlpatterns = [path("<int:number>", add_by_rest_framework)]
django_server = make_server("127.0.0.1", 0, django_application, handler_class=QuietHandler)
django_server.socket.listen(64)
threading.Thread(target=django_server.serve_forever, daemon=True).start()


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entry"
    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)


@contextlib.asynccontextmanager
async def lifespan(app):
    url, state = f"postgres://{ADDRESS}", app.state
    # After an exception, uvicorn closes the connection without saying so.
    connector = aiohttp.TCPConnector(force_close=True)
    with psycopg_pool.ConnectionPool(url, open=False) as state.psycopg:
        async with (
            psycopg_pool.AsyncConnectionPool(url, kwargs={"autocommit": True}, open=False) as state.psycopg_async,
            asyncpg.create_pool(url, min_size=1, max_size=4) as state.asyncpg,
            aiohttp.ClientSession(raise_for_status=True, connector=connector) as state.http,
        ):
            yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(atone.asgi.ParticipantMiddleware)


def by_second_engine(number):
    with Session(second) as session, session.begin():
        session.add(Entry(id=number))


def by_psycopg(number):
    with app.state.psycopg.connection() as one:
        one.execute(INSERT, [number])


async def write(way, number):
    state, is_local = app.state, number % 2 == 0
    match way:
        case "second-engine":
            await asyncio.to_thread(by_second_engine, number)
        case "psycopg":
            await asyncio.to_thread(by_psycopg, number)
        case "psycopg-async":
            async with (
                state.psycopg_async.connection() as one,
                one.transaction() if is_local else contextlib.nullcontext(),
            ):
                await one.execute(INSERT, [number])
        case "asyncpg":
            async with state.asyncpg.acquire() as one, one.transaction() if is_local else contextlib.nullcontext():
                await one.execute(INSERT.replace("%s", "$1"), number)
        case "every-method":
            await methods.write(state, number)
        case "rest-framework":
            await state.http.post(f"http://127.0.0.1:{django_server.server_port}/{number}")
        case "aiohttp" | "session":
            await state.http.post(f"http://127.0.0.1:{PORT}/{way}/{number}")


async def session_that_commits_last():
    """FastAPI runs the second half after the response."""
    async with AsyncSession(first) as session:
        yield session
        await session.commit()


SESSION = Depends(session_that_commits_last)


@app.post("/aiohttp/{number}")
def add(number: int):
    by_second_engine(number)


@app.post("/session/{number}")
async def add_without_flush(number: int, session=SESSION):
    session.add(Entry(id=number))
    # Without a global transaction, nothing would make the test wait for the commit.
    if not atone.is_active():
        await session.commit()


async def run(steps):
    for step in steps:
        if step["op"] == "throw":
            raise RuntimeError("planned")
        if step["op"] == "write":
            await write(step["text"], step["number"])
        else:
            await atone.transaction("stack")(run)(step["steps"])


@app.post("/run")
async def respond(request: Request):
    try:
        await run(await request.json())
    except Exception:
        return PlainTextResponse(traceback.format_exc(limit=-3), 500)


uvicorn.run(app, host="127.0.0.1", port=PORT, log_level="critical")
