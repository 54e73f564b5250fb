"""Puts the statements of plain asyncpg into their global transaction."""

import asyncio
import contextlib
import functools
import weakref
from collections.abc import Callable
from typing import Any

from asyncpg import Connection, PostgresError, Record, connect_utils  # type: ignore[import-untyped]
from asyncpg.cursor import BaseCursor  # type: ignore[import-untyped]
from asyncpg.prepared_stmt import PreparedStatement  # type: ignore[import-untyped]

from .._errors import AtoneError
from .._scope import SpareCall, current, detached
from .._session import Session, followed
from .._settings import not_covered
from .._sql import Kind, kind_of

_sessions: "weakref.WeakKeyDictionary[Any, Session]" = weakref.WeakKeyDictionary()
_execute, _execute_text, _reset = Connection._execute, Connection.execute, Connection.reset
_copy_records = Connection.copy_records_to_table
_copy_out = Connection._copy_out


def _call_text(function: str, count: int) -> str:
    return f"SELECT {function}({', '.join(f'${at + 1}' for at in range(count))})"


def _spare_call(like: Any) -> SpareCall:
    settings = {"addr": like._addr, "params": like._params, "config": like._config}

    async def call(function: str, *arguments: str) -> str:
        loop = asyncio.get_running_loop()
        connection = await connect_utils._connect_addr(
            **settings, loop=loop, connection_class=Connection, record_class=Record
        )
        try:
            return str(await connection.fetchval(_call_text(function, len(arguments)), *arguments))
        finally:
            await connection.close()

    return call


async def _run(connection: Any, text: str, send: Callable[[str], Any]) -> Any:
    if connection in followed:
        return await send(text)
    session = _sessions.get(connection) or _sessions.setdefault(connection, Session())
    if session.is_idle():
        return await send(text)

    def call(function: str, *arguments: str) -> object:
        return _execute(connection, _call_text(function, len(arguments)), arguments, 0, None)

    autocommits = not connection.is_in_transaction()
    if autocommits:
        session.end(undone=False)
    try:
        sent = await session.aprepare(text, autocommits, call, functools.partial(_execute_text, connection))
        session.offer_spare(lambda: _spare_call(connection))
        return await send(sent)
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


@functools.wraps(_copy_records)
async def _copy_records_joined(connection: Any, *args: Any, **kwargs: Any) -> Any:
    """The driver builds this text out of reach, so it joins as part of a local transaction."""
    needs_own = current() is not None and connection not in followed and not connection.is_in_transaction()
    async with connection.transaction() if needs_own else contextlib.nullcontext():
        return await _run(connection, "COPY", lambda _: _copy_records(connection, *args, **kwargs))


async def _copy_out_joined(connection: Any, statement: str, *args: Any) -> Any:
    """`COPY … TO` is judged like a statement that starts with WITH: it writes only if it contains a write."""
    return await _run(
        connection, f"WITH {statement}", lambda text: _copy_out(connection, text.removeprefix("WITH "), *args)
    )


async def _reset_outside(connection: Any, **options: Any) -> None:
    """A pool resets a connection in the context of the code that has released it."""
    with detached():
        await _reset(connection, **options)


Connection.reset = _reset_outside
Connection.copy_records_to_table = _copy_records_joined
Connection._copy_out = _copy_out_joined
for _name in ("_bind", "_bind_exec"):
    setattr(BaseCursor, _name, _wrap_prepared(getattr(BaseCursor, _name)))
for _name in ("execute", "_execute", "_executemany", "_copy_in"):
    setattr(Connection, _name, _wrap(getattr(Connection, _name)))
for _name in ("fetch", "fetchval", "fetchrow", "fetchmany", "executemany"):
    if hasattr(PreparedStatement, _name):
        setattr(PreparedStatement, _name, _wrap_prepared(getattr(PreparedStatement, _name)))
