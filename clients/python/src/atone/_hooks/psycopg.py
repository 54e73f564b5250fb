"""Puts the statements of plain psycopg 3 into their global transaction."""

import contextlib
import functools
import inspect
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from .._control import complete
from .._scope import SpareCall
from .._session import Session, followed

_sessions: "weakref.WeakKeyDictionary[Any, Session]" = weakref.WeakKeyDictionary()


def _session(connection: Any) -> Session:
    return _sessions.get(connection) or _sessions.setdefault(connection, Session())


def _call_text(function: str, count: int) -> Any:
    return f"SELECT {function}({', '.join(['%s'] * count)})"


def _spare_call(like: Any) -> SpareCall:
    settings = {**like.info.get_parameters(), "password": like.info.password or None}

    async def call(function: str, *arguments: str) -> str:
        with psycopg.connect(**settings, autocommit=True) as connection:
            return str(connection.execute(_call_text(function, len(arguments)), arguments).fetchall()[0][0])

    return call


async def _prepare(cursor: Any, query: Any) -> Any:
    """Returns the query to send. It suspends only on an asynchronous connection."""
    connection = cursor.connection
    if connection in followed or (session := _session(connection)).is_idle():
        return query
    is_outside = connection.info.transaction_status == TransactionStatus.IDLE
    if is_outside:
        session.end(undone=False)

    def run(text: str, arguments: tuple[str, ...] = ()) -> object:
        kind: Any = psycopg.AsyncCursor if isinstance(connection, psycopg.AsyncConnection) else psycopg.Cursor
        return kind(connection, row_factory=tuple_row).execute(text, arguments or None)

    def call(function: str, *arguments: str) -> object:
        return run(_call_text(function, len(arguments)), arguments)

    async def prepare(text: str) -> str:
        # A pipeline does not show whether a local transaction is open. A tag is right in both cases.
        may_be_outside = is_outside or bool(connection.pgconn.pipeline_status)
        sent = await session.aprepare(text, may_be_outside and connection.autocommit, call, run)
        session.offer_spare(lambda: _spare_call(connection))
        return sent

    if isinstance(query, bytes):
        text = query.decode(connection.info.encoding)
    elif isinstance(query, str):
        text = query
    elif isinstance(query, psycopg.sql.Composable):
        text = query.as_string(connection)
    else:
        # A template string keeps its parameters, and takes the tag as a further part.
        text = "?".join(query.strings)
        body = text.rstrip("; \t\r\n")
        tag = (await prepare(body))[len(body) :]
        return query + type(query)(tag)
    return await prepare(text)


@contextlib.contextmanager
def _observed(connection: Any) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        if connection not in followed:
            _session(connection).failed(error)
        raise


def _wrap_execute(send: Callable[..., Any]) -> Callable[..., Any]:
    def execute(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
        with _observed(cursor.connection):
            return send(cursor, complete(_prepare(cursor, query)), *args, **kwargs)

    async def execute_async(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
        with _observed(cursor.connection):
            return await send(cursor, await _prepare(cursor, query), *args, **kwargs)

    return functools.wraps(send)(execute_async if inspect.iscoroutinefunction(send) else execute)


def _wrap_end(end: Callable[..., Any], is_undone: Callable[..., bool]) -> Callable[..., Any]:
    """Wraps a method of a connection or of a `Transaction`, which may end the local transaction."""

    @contextlib.contextmanager
    def ending(target: Any, args: tuple[Any, ...]) -> Iterator[None]:
        connection = getattr(target, "connection", target)
        try:
            with _observed(connection):
                yield
        finally:
            is_over = connection.closed or connection.info.transaction_status == TransactionStatus.IDLE
            if is_over and connection in _sessions:
                _sessions[connection].end(undone=is_undone(*args))

    def run(target: Any, *args: Any) -> Any:
        with ending(target, args):
            return end(target, *args)

    async def run_async(target: Any, *args: Any) -> Any:
        with ending(target, args):
            return await end(target, *args)

    return functools.wraps(end)(run_async if inspect.iscoroutinefunction(end) else run)


_async_copy, _async_stream = psycopg.AsyncCursor.copy, psycopg.AsyncCursor.stream


@contextlib.asynccontextmanager
async def _copy(cursor: Any, statement: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
    async with _async_copy(cursor, await _prepare(cursor, statement), *args, **kwargs) as copy:
        yield copy


async def _stream(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
    rows: Any = _async_stream(cursor, await _prepare(cursor, query), *args, **kwargs)
    async with contextlib.aclosing(rows):
        async for row in rows:
            yield row


def _replace(kind: type, name: str, wrap: Callable[..., Any], *args: Any) -> None:
    setattr(kind, name, wrap(getattr(kind, name), *args))


for _name in ("execute", "executemany", "copy", "stream"):
    _replace(psycopg.Cursor, _name, _wrap_execute)
for _name in ("execute", "executemany"):
    _replace(psycopg.AsyncCursor, _name, _wrap_execute)
_replace(psycopg.ServerCursor, "execute", _wrap_execute)
_replace(psycopg.AsyncServerCursor, "execute", _wrap_execute)
_replace(psycopg.AsyncCursor, "copy", lambda _: _copy)
_replace(psycopg.AsyncCursor, "stream", lambda _: _stream)
for _kind in (psycopg.Connection, psycopg.AsyncConnection):
    _replace(_kind, "commit", _wrap_end, lambda: False)
    _replace(_kind, "rollback", _wrap_end, lambda: True)
    _replace(_kind, "close", _wrap_end, lambda: True)
_replace(psycopg.Transaction, "__exit__", _wrap_end, lambda kind, *_: kind is not None)
_replace(psycopg.AsyncTransaction, "__aexit__", _wrap_end, lambda kind, *_: kind is not None)
