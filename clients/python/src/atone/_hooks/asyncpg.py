"""Puts the statements of plain asyncpg into their global transaction."""

import functools
import weakref
from collections.abc import Callable
from typing import Any

from asyncpg import Connection, PostgresError  # type: ignore[import-untyped]
from asyncpg.prepared_stmt import PreparedStatement  # type: ignore[import-untyped]

from .._errors import AtoneError
from .._scope import current, detached
from .._session import Session, followed
from .._settings import not_covered
from .._sql import Kind, kind_of

_sessions: "weakref.WeakKeyDictionary[Any, Session]" = weakref.WeakKeyDictionary()
_execute, _execute_text, _reset = Connection._execute, Connection.execute, Connection.reset


async def _run(connection: Any, text: str, send: Callable[[str], Any]) -> Any:
    if connection in followed:
        return await send(text)
    session = _sessions.get(connection) or _sessions.setdefault(connection, Session())
    if session.is_idle():
        return await send(text)

    def call(function: str, *arguments: str) -> object:
        marks = ", ".join(f"${at + 1}" for at in range(len(arguments)))
        return _execute(connection, f"SELECT {function}({marks})", arguments, 0, None)

    autocommits = not connection.is_in_transaction()
    if autocommits:
        session.end(undone=False)
    try:
        return await send(await session.aprepare(text, autocommits, call, functools.partial(_execute_text, connection)))
    except PostgresError as error:
        session.failed(error)
        raise


def _wrap(send: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(send)
    async def run(connection: Any, query: str, *args: Any, **kwargs: Any) -> Any:
        # With arguments, `execute` passes `_execute`.
        if send is _execute_text and args:
            return await send(connection, query, *args, **kwargs)
        return await _run(connection, query, lambda text: send(connection, text, *args, **kwargs))

    return run


def _wrap_prepared(send: Callable[..., Any]) -> Callable[..., Any]:
    """A statement object has its text on the server, so it can join only as part of a local transaction."""

    @functools.wraps(send)
    async def run(statement: Any, *args: Any, **kwargs: Any) -> Any:
        original = statement._query

        def send_unchanged(text: str) -> Any:
            scope = current()
            if scope and text != original and kind_of(original) is not Kind.READ:
                not_covered(scope, AtoneError("a prepared statement of asyncpg is covered only within transaction()"))
            return send(statement, *args, **kwargs)

        return await _run(statement._connection, original, send_unchanged)

    return run


async def _reset_outside(connection: Any, **options: Any) -> None:
    """A pool resets a connection in the context of the code that has released it."""
    with detached():
        await _reset(connection, **options)


Connection.reset = _reset_outside
for _name in ("execute", "_execute", "_executemany", "_copy_in"):
    setattr(Connection, _name, _wrap(getattr(Connection, _name)))
for _name in ("fetch", "fetchval", "fetchrow", "fetchmany", "executemany"):
    if hasattr(PreparedStatement, _name):
        setattr(PreparedStatement, _name, _wrap_prepared(getattr(PreparedStatement, _name)))
