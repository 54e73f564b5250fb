"""Names the SQLAlchemy engine that begins and decides global transactions."""

from typing import TYPE_CHECKING

from sqlalchemy import Engine, event
from sqlalchemy.util import greenlet_spawn

from ._control import Database, databases
from ._errors import AtoneError
from ._hooks.sqlalchemy import call_function, registered
from ._libraries import instrument_libraries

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
