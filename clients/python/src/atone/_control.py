"""Begins and decides global transactions, with Atone's SQL functions.

The logic is written once, as coroutines. For a synchronous caller they never suspend, and `complete` runs them.
"""

import abc
import asyncio
import logging
import time
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar, cast

from . import _owner, _settings
from ._errors import (
    FINISHED,
    READ_UNDONE,
    UNKNOWN_FUNCTION,
    AtoneError,
    NotAtone,
    OutcomeUnknown,
    RolledBack,
    has_code,
)
from ._owner import Owner, OwnerConnection
from ._scope import Scope, SpareCall, detached

T = TypeVar("T")

REPEAT_SECONDS = 10.0
REPEAT_PAUSE_SECONDS = 0.25
OWNER_POLL_SECONDS = 0.005
REFUSED = FINISHED | READ_UNDONE
NO_DATABASE = 'no database: add "atone.django" to INSTALLED_APPS, or call atone.sqlalchemy.instrument'


class Database(abc.ABC):
    """Connections to the proxy."""

    @abc.abstractmethod
    def call(self, function: str, *arguments: str) -> str:
        """Runs one of Atone's functions in autocommit."""

    async def acall(self, function: str, *arguments: str) -> str:
        return await asyncio.to_thread(self.call, function, *arguments)

    @abc.abstractmethod
    def connect_owner(self) -> OwnerConnection:
        """Opens a connection outside all pools. It is called on the owner's thread."""

    def is_in_test_case(self) -> bool:
        """Whether a test framework keeps a local transaction open around this code."""
        return False

    def release_thread(self) -> None:
        """Closes what belongs to this thread, which is about to end."""
        return None


databases: list[Database] = []
"""The first one serves to begin and decide."""


def complete(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    coroutine.close()
    raise AtoneError("an asynchronous on_commit action needs `async with` or an async function")


class Control:
    def __init__(self, *, is_async: bool, spare_call: SpareCall | None = None) -> None:
        self.is_async = is_async
        self._spare_call = spare_call

    def can_reach_proxy(self) -> bool:
        return bool(databases or self._spare_call)

    async def acquire_owner(self) -> Owner | None:
        """The owner that a new transaction may name. Release it after the decision."""
        if not _settings.has_ownership or not databases:
            return None
        owner = _owner.running(databases[0].connect_owner)
        # Threads and the tasks of any event loop wait here, so they poll.
        while owner.is_starting():
            await self.pause(OWNER_POLL_SECONDS)
        return owner if owner.acquire() else None

    async def create(self, name: str, timeout: float, owner: Owner | None) -> str:
        timeout_ms = str(round(timeout * 1000))
        options = f"strict,owner={owner.id}" if owner else "strict"
        return await self._call("atone_create", name, timeout_ms, options)

    async def commit(self, scope: Scope) -> None:
        try:
            await self._decide("atone_commit", scope.xid)
        except Exception as error:
            if has_code(error, READ_UNDONE):
                scope.has_conflict = True
            if has_code(error, REFUSED):
                raise RolledBack("the commit was refused, and the global transaction was rolled back") from error
            raise OutcomeUnknown(scope.xid) from error

    async def rollback(self, xid: str) -> bool:
        """Returns whether everything is undone. If Atone cannot be reached, the timeout undoes it."""
        try:
            return await self._decide("atone_rollback", xid) == "rolled_back"
        except Exception as error:
            # The message may contain the xid.
            logging.getLogger("atone").warning("a global rollback failed with %s", type(error).__name__)
            return False

    async def pause(self, seconds: float) -> None:
        if self.is_async:
            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)

    async def _decide(self, function: str, xid: str) -> str:
        """Both decisions are idempotent, so they are repeated until there is an answer."""
        deadline = time.monotonic() + REPEAT_SECONDS
        while True:
            try:
                return await self._call(function, xid)
            except Exception as error:
                if isinstance(error, AtoneError) or has_code(error, REFUSED) or time.monotonic() > deadline:
                    raise
            await self.pause(REPEAT_PAUSE_SECONDS)

    async def _call(self, function: str, *arguments: str) -> str:
        if not databases and self._spare_call:
            thread = ThreadPoolExecutor(1)
            with detached():
                result = thread.submit(asyncio.run, self._spare_call(function, *arguments))
            thread.shutdown(wait=False)
            return await asyncio.wrap_future(result) if self.is_async else result.result()
        if not databases:
            raise AtoneError(NO_DATABASE)
        try:
            with detached():
                if self.is_async:
                    return await databases[0].acall(function, *arguments)
                return databases[0].call(function, *arguments)
        except Exception as error:
            if has_code(error, UNKNOWN_FUNCTION):
                raise NotAtone from error
            raise
