"""Puts the statements of all Django's databases into their global transaction."""

import contextlib
import functools
from collections.abc import Callable, Collection
from typing import Any

from asgiref.sync import sync_to_async
from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.creation import BaseDatabaseCreation
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper

from .._control import Database, databases
from .._errors import AtoneError, NotAtone
from .._owner import OwnerConnection, end_if_unused
from .._scope import detached, is_active
from .._session import Session, followed
from ._commit_hooks import check_routers, on_commit

# What a driver's cursor can run without passing Django's execute wrappers.
_UNWRAPPED = frozenset({"callproc", "copy", "copy_expert", "copy_from", "stream"})


def instrument(alias: str, excluded: Collection[str]) -> None:
    def connected(connection: BaseDatabaseWrapper, **_: Any) -> None:
        # A connection without weak references belongs to a driver that has no hook.
        with contextlib.suppress(TypeError):
            followed.add(connection.connection)
        if connection.alias in excluded:
            return
        wrapper = next((one for one in connection.execute_wrappers if isinstance(one, _Wrapper)), None)
        (wrapper or _Wrapper(connection)).session = Session()

    # A new connection's own settings are no part of the transaction that happens to open it.
    connect = BaseDatabaseWrapper.connect

    def connect_outside(connection: BaseDatabaseWrapper) -> None:
        with detached():
            connect(connection)

    BaseDatabaseWrapper.connect = connect_outside  # type: ignore[assignment,method-assign]
    connection_created.connect(connected, weak=False, dispatch_uid="atone")
    for connection in connections.all(initialized_only=True):
        connected(connection)
    databases.append(_Alias(alias))
    check_routers()
    _end_owner_with_test_database()


def _end_owner_with_test_database() -> None:
    """PostgreSQL cannot drop a database while the owner is connected to it."""
    destroy = BaseDatabaseCreation.destroy_test_db

    @functools.wraps(destroy)
    def end_and_destroy(*args: Any, **kwargs: Any) -> None:
        end_if_unused()
        destroy(*args, **kwargs)

    BaseDatabaseCreation.destroy_test_db = end_and_destroy  # type: ignore[method-assign]


def _call(connection: BaseDatabaseWrapper, function: str, *arguments: str) -> str:
    if connection.vendor not in ("mysql", "postgresql"):
        raise NotAtone
    connection.ensure_connection()
    # The driver's own cursor keeps the xid out of Django's query log.
    with connection.wrap_database_errors, contextlib.closing(connection.create_cursor()) as cursor:
        cursor.execute(f"SELECT {function}({', '.join(['%s'] * len(arguments))})", arguments)
        return str(cursor.fetchone()[0])


class _Wrapper:
    """The execute wrapper of one connection."""

    def __init__(self, connection: Any) -> None:
        self.session = Session()
        self._connection = connection
        # `with connection.execute_wrapper(…)` removes the last one.
        connection.execute_wrappers.insert(0, self)
        for name in ("commit", "rollback"):
            setattr(connection, name, functools.partial(self._end, getattr(connection, name), name == "rollback"))
        connection.on_commit = functools.partial(on_commit, connection.alias, connection.on_commit)
        for name in ("make_cursor", "make_debug_cursor"):
            setattr(connection, name, functools.partial(self._make_cursor, getattr(connection, name)))

    def __call__(self, execute: Callable[..., Any], sql: Any, *rest: Any) -> Any:
        if is_active() and not isinstance(sql, str):
            # psycopg composes statements as objects.
            sql = sql.decode() if isinstance(sql, bytes) else sql.as_string(self._connection.connection)
        try:
            return execute(self._prepare(sql) if isinstance(sql, str) else sql, *rest)
        except Error as error:
            self.session.failed(error)
            raise

    def _prepare(self, sql: str) -> str:
        if is_active():
            self._connection.validate_no_broken_transaction()
        return self.session.prepare(sql, self._connection.autocommit, functools.partial(_call, self._connection))

    def _end(self, end: Callable[[], None], undone: bool) -> None:
        self.session.end(undone=undone)
        try:
            end()
        except Error as error:
            self.session.failed(error)
            raise

    def _make_cursor(self, make: Callable[[Any], CursorWrapper], cursor: Any) -> CursorWrapper:
        made = make(cursor)
        for name in _UNWRAPPED:
            if hasattr(made, name):
                setattr(made, name, functools.partial(self._run_unwrapped, name, getattr(made, name)))
        return made

    def _run_unwrapped(self, name: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._prepare(name) != name:
            raise AtoneError(f"in a global transaction, cursor.{name}() needs transaction.atomic()")
        return method(*args, **kwargs)


class _Alias(Database):
    """A thread keeps its connection, so a commit never waits for the pool."""

    def __init__(self, alias: str) -> None:
        self._alias = alias

    def call(self, function: str, *arguments: str) -> str:
        connection = connections[self._alias]
        if function == "atone_create" and any(one.in_atomic_block for one in connections.all(initialized_only=True)):
            raise AtoneError(
                "a global transaction cannot begin inside atomic(), which would outlast it; "
                "under ATOMIC_REQUESTS, mark the view with non_atomic_requests"
            )
        try:
            return _call(connection, function, *arguments)
        except Error:
            if connection.connection is not None and not connection.is_usable():
                connection.close()
            raise

    async def acall(self, function: str, *arguments: str) -> str:
        return await sync_to_async(self.call)(function, *arguments)

    def connect_owner(self) -> OwnerConnection:
        wrapper: Any = connections.create_connection(self._alias)
        if wrapper.vendor not in ("mysql", "postgresql"):
            raise NotAtone
        # The wrapper's own `connect` would borrow from a pool, and so might the receivers of its signal.
        connection = wrapper.Database.connect(**wrapper.get_connection_params())
        wrapper.connection = connection
        wrapper._set_autocommit(True)
        return OwnerConnection(connection, functools.partial(_call, wrapper, "atone_own"), connection.close)

    def is_in_test_case(self) -> bool:
        blocks = (block for one in connections.all(initialized_only=True) for block in one.atomic_blocks)
        return any(getattr(block, "_from_testcase", False) for block in blocks)

    def release_thread(self) -> None:
        connections.close_all()
