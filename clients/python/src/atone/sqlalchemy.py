"""Puts the statements of SQLAlchemy's engines into their global transaction."""

import contextlib
import functools
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Dialect, Engine, event, text
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.pool import PoolProxiedConnection
from sqlalchemy.util import greenlet_spawn

from ._control import Database, databases
from ._errors import AtoneError
from ._session import Session

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


def instrument(engine: "Engine | AsyncEngine") -> None:
    """Call it once for each engine. The first one also serves to begin and decide."""
    target = engine if isinstance(engine, Engine) else engine.sync_engine
    if event.contains(target, "before_cursor_execute", _before_execute):
        return
    event.listen(target, "before_cursor_execute", _before_execute, retval=True, named=True)
    event.listen(target, "commit", functools.partial(_end, undone=False))
    event.listen(target, "rollback", functools.partial(_end, undone=True))
    event.listen(target, "handle_error", _failed)
    event.listen(target, "reset", lambda connection, record, state: _session(record.info).end(undone=True))
    databases.append(_Pool(target))


def _session(info: dict[Any, Any]) -> Session:
    """`info` lasts as long as the physical connection."""
    session: Session = info.get("atone") or info.setdefault("atone", Session())
    return session


def _before_execute(conn: Connection, statement: str, parameters: Any, **_: Any) -> tuple[str, Any]:
    call = functools.partial(_call, conn.dialect, conn.connection)
    return _session(conn.info).prepare(statement, _autocommits(conn.connection), call), parameters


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


def _failed(context: ExceptionContext) -> None:
    connection = context.connection
    usable = connection is not None and not connection.closed and not connection.invalidated
    (_session(connection.info) if connection and usable else Session()).failed(context.original_exception)


@functools.cache
def _statement(dialect: Dialect, function: str, count: int) -> str:
    marks = ", ".join(f":a{at}" for at in range(count))
    return str(text(f"SELECT {function}({marks})").compile(dialect=dialect))


def _call(dialect: Dialect, connection: PoolProxiedConnection, function: str, *arguments: str) -> str:
    values = arguments if dialect.positional else {f"a{at}": value for at, value in enumerate(arguments)}
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(_statement(dialect, function, len(arguments)), values)
        return str(cursor.fetchall()[0][0])


class _Pool(Database):
    """A pool like the engine's. Sessions that wait for a transaction's locks may hold all of the engine's own."""

    def __init__(self, engine: Engine) -> None:
        self._dialect = engine.dialect
        self._pool = engine.pool.recreate()
        event.listen(engine, "engine_disposed", self._dispose)

    def _dispose(self, engine: Engine) -> None:
        # Nothing is closed here: after a fork, the connections are the parent's.
        self._pool = engine.pool.recreate()

    def call(self, function: str, *arguments: str) -> str:
        if self._dialect.is_async:
            raise AtoneError("with an asynchronous engine, use `async with` or an async function")
        return self._run(function, *arguments)

    async def acall(self, function: str, *arguments: str) -> str:
        if self._dialect.is_async:
            return await greenlet_spawn(self._run, function, *arguments)
        return await super().acall(function, *arguments)

    def _run(self, function: str, *arguments: str) -> str:
        connection = self._pool.connect()
        try:
            driver = connection.dbapi_connection
            if driver is not None and not connection.info.get("atone autocommits"):
                self._dialect.set_isolation_level(driver, "AUTOCOMMIT")
                connection.info["atone autocommits"] = True
            return _call(self._dialect, connection, function, *arguments)
        except BaseException:
            connection.invalidate()
            raise
        finally:
            connection.close()
