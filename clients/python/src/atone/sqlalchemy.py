"""Names the SQLAlchemy engine that begins and decides global transactions."""

import asyncio
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from sqlalchemy import Engine, QueuePool, event
from sqlalchemy.util import greenlet_spawn

from ._control import Database, databases
from ._errors import AtoneError
from ._hooks.sqlalchemy import call_function, registered
from ._libraries import instrument_libraries
from ._owner import ANSWER_SECONDS, OwnerConnection, end_if_unused

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


def instrument(engine: "Engine | AsyncEngine", *, decide_with: "Engine | AsyncEngine | None" = None) -> None:
    """Declares that the engine leads to the proxy. All other engines are covered too, if they do.

    The first engine also serves to begin and decide. Behind PgBouncer, give `decide_with`: an engine that leads
    straight to the proxy.
    """
    instrument_libraries()
    target, decisions = (one if isinstance(one, Engine) else one.sync_engine for one in (engine, decide_with or engine))
    if target.dialect not in registered:
        registered.add(target.dialect)
        databases.insert(0 if decide_with else len(databases), _Pool(decisions))


class _Pool(Database):
    """A pool like the engine's. Sessions that wait for a transaction's locks may hold all of the engine's own."""

    def __init__(self, engine: Engine) -> None:
        self._dialect = engine.dialect
        self._pool = engine.pool.recreate()
        event.listen(engine, "engine_disposed", self._dispose)

    def _dispose(self, engine: Engine) -> None:
        # Nothing is closed here: after a fork, the connections are the parent's.
        self._pool = engine.pool.recreate()
        end_if_unused()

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
            return call_function(self._dialect, connection, function, *arguments)
        except BaseException:
            connection.invalidate()
            raise
        finally:
            connection.close()

    def connect_owner(self) -> OwnerConnection:
        # The application's creator may need its event loop. Without a QueuePool, it usually borrows from another pool.
        has_creator = getattr(self._pool._creator, "__module__", None) != "sqlalchemy.engine.create"
        if has_creator and (self._dialect.is_async or not isinstance(self._pool, QueuePool)):
            raise AtoneError("the engine has a creator of its own; give `decide_with` an engine with a URL")
        return _on_own_loop(self._connect_unpooled) if self._dialect.is_async else self._connect_unpooled()

    def _connect_unpooled(self) -> OwnerConnection:
        connection = self._pool.recreate().connect()
        driver_connection = connection.driver_connection
        dbapi_connection = connection.dbapi_connection
        assert dbapi_connection is not None, "it has just been opened"
        self._dialect.set_isolation_level(dbapi_connection, "AUTOCOMMIT")
        # A pool would reset the connection when a forked child exits.
        connection.detach()
        announce = functools.partial(call_function, self._dialect, connection, "atone_own")
        close = functools.partial(self._dialect.do_terminate, dbapi_connection)
        return OwnerConnection(driver_connection, announce, close)


def _on_own_loop(connect: Callable[[], OwnerConnection]) -> OwnerConnection:
    """Runs an asynchronous driver on the owner's thread. The application's event loop may be blocked, or may end."""
    loop = asyncio.SelectorEventLoop()

    def run(function: Callable[..., Any], *arguments: str) -> Any:
        return loop.run_until_complete(asyncio.wait_for(greenlet_spawn(function, *arguments), ANSWER_SECONDS))

    def close() -> None:
        try:
            run(connection.close)
        finally:
            loop.close()

    try:
        connection = run(connect)
    except BaseException:
        loop.close()
        raise
    return OwnerConnection(connection.driver_connection, functools.partial(run, connection.announce), close)
