"""Puts the statements of all SQLAlchemy's engines into their global transaction."""

import contextlib
import functools
import weakref
from typing import Any

from sqlalchemy import Connection, Dialect, Engine, event, text
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.pool import Pool, PoolProxiedConnection
from sqlalchemy.util import greenlet_spawn

from .._errors import NotAtone
from .._scope import SpareCall, current
from .._session import Session, followed
from .._settings import not_covered
from .._sql import Kind, kind_of

_FAMILIES = frozenset({"mariadb", "mysql", "postgresql"})

registered: "weakref.WeakSet[Dialect]" = weakref.WeakSet()
"""The dialect of each engine that the user has named. Such an engine must lead to Atone."""


def _session(info: dict[Any, Any]) -> Session:
    """`info` lasts as long as the physical connection."""
    session: Session = info.get("atone") or info.setdefault("atone", Session())
    return session


def _before_execute(conn: Connection, statement: str, parameters: Any, **_: Any) -> tuple[str, Any]:
    _follow(conn.connection.driver_connection)
    session, is_registered = _session(conn.info), conn.dialect in registered
    if session.is_idle():
        return statement, parameters
    if not is_registered and conn.dialect.name not in _FAMILIES:
        if (scope := current()) and kind_of(statement) in (Kind.WRITE, Kind.MIXED):
            not_covered(scope, NotAtone())
        return statement, parameters
    call = functools.partial(call_function, conn.dialect, conn.connection)
    run = None if is_registered else functools.partial(_run, conn.connection)
    sent = session.prepare(statement, _autocommits(conn.connection), call, run)
    session.offer_spare(lambda: _spare_call(conn.engine))
    return sent, parameters


def _spare_call(engine: Engine) -> SpareCall:
    def run(function: str, *arguments: str) -> str:
        connection = engine.pool.recreate().connect()
        try:
            return call_function(engine.dialect, connection, function, *arguments)
        finally:
            connection.invalidate()

    async def call(function: str, *arguments: str) -> str:
        return await greenlet_spawn(run, function, *arguments) if engine.dialect.is_async else run(function, *arguments)

    return call


def _follow(driver_connection: object) -> None:
    # A connection without weak references belongs to a driver that has no hook.
    with contextlib.suppress(TypeError):
        followed.add(driver_connection)


def _run(connection: PoolProxiedConnection, statement: str) -> None:
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(statement)


def _autocommits(connection: PoolProxiedConnection) -> bool:
    """Asks the driver, because an application may set it there. When in doubt, a tag is always right."""
    for holder in (connection.dbapi_connection, connection.driver_connection):
        for name in ("get_autocommit", "autocommit"):
            value = getattr(holder, name, None)
            value = value() if name == "get_autocommit" and value else value
            if isinstance(value, int):
                return bool(value)
    return True


def _end(connection: Connection, *, undone: bool) -> None:
    # A lost connection has no `info`.
    with contextlib.suppress(InvalidRequestError):
        _session(connection.info).end(undone=undone)


def _discarded(_connection: object, record: Any, _reason: object) -> None:
    """The pool rolls a connection back, or closes it. A detached connection has no record."""
    if record is not None:
        _session(record.info).end(undone=True)


def _failed(context: ExceptionContext) -> None:
    connection = context.connection
    usable = connection is not None and not connection.closed and not connection.invalidated
    (_session(connection.info) if connection and usable else Session()).failed(context.original_exception)


@functools.cache
def _statement(dialect: Dialect, function: str, count: int) -> str:
    marks = ", ".join(f":a{at}" for at in range(count))
    return str(text(f"SELECT {function}({marks})").compile(dialect=dialect))


def call_function(dialect: Dialect, connection: PoolProxiedConnection, function: str, *arguments: str) -> str:
    values = arguments if dialect.positional else {f"a{at}": value for at, value in enumerate(arguments)}
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(_statement(dialect, function, len(arguments)), values)
        return str(cursor.fetchall()[0][0])


event.listen(Engine, "before_cursor_execute", _before_execute, retval=True, named=True)
event.listen(Engine, "commit", functools.partial(_end, undone=False))
event.listen(Engine, "rollback", functools.partial(_end, undone=True))
event.listen(Engine, "handle_error", _failed)
event.listen(Pool, "connect", lambda connection, _: _follow(getattr(connection, "driver_connection", connection)))
event.listen(Pool, "reset", _discarded)
event.listen(Pool, "invalidate", _discarded)
