"""Puts the statements of one connection into their global transaction."""

import inspect
import weakref
from collections.abc import Callable
from typing import Any

from . import _control
from ._control import complete
from ._errors import CONFLICT, UNKNOWN_FUNCTION, NotAtone, has_code
from ._scope import Scope, SpareCall, current, detached, runner
from ._settings import not_covered
from ._sql import Kind, kind_of, tagged

Call = Callable[..., object]
"""Runs one of Atone's functions on the connection, given its name and its arguments. It may return an awaitable."""

Run = Callable[[str], object]
"""Runs a statement without a result on the connection. It may return an awaitable."""

followed: "weakref.WeakSet[Any]" = weakref.WeakSet()
"""The drivers' connections that Django or SQLAlchemy use. The drivers' own hooks leave them alone."""


class Session:
    """A local transaction joins before its first statement, so that texts stay the same and drivers' caches keep
    working. An autocommit statement gets a tag instead."""

    def __init__(self) -> None:
        self._is_verified = False
        self._is_elsewhere = False
        """It does not lead to Atone, and the user has not asked for it to be covered."""
        self._joined: Scope | None = None
        self._uncommitted = 0
        self._may_have_ended = False

    def is_idle(self) -> bool:
        """Whether statements pass unchanged."""
        return self._joined is None and current() is None

    def prepare(self, text: str, autocommits: bool, call: Call, unregistered: Run | None = None) -> str:
        """Returns the text to send. `unregistered` is given for a connection that the user has not named."""
        return text if self.is_idle() else complete(self.aprepare(text, autocommits, call, unregistered))

    async def aprepare(self, text: str, autocommits: bool, call: Call, unregistered: Run | None = None) -> str:
        scope, kind = current(), kind_of(text)
        if kind in (Kind.BEGIN, Kind.COMMIT, Kind.MIXED, Kind.ROLLBACK):
            self.end(undone=kind is Kind.ROLLBACK)
        if kind not in (Kind.READ, Kind.WRITE, Kind.MIXED):
            return text

        # A local transaction that has only read in a block that has committed is free again.
        if self._joined and self._joined.is_committed and not self._uncommitted:
            await self._call(call, "atone_leave")
            self._joined = None
        if scope is None:
            return text

        writes = int(kind is not Kind.READ)
        if unregistered and not await self._leads_to_atone(call, None if autocommits else unregistered):
            if writes:
                not_covered(scope, NotAtone())
            return text
        if autocommits or kind is Kind.MIXED:
            # A database would ignore the tag, and nothing would be undone.
            if not self._is_verified:
                await self._call(call, "atone_xid")
            scope.count(writes)
            return tagged(text, scope.xid)

        if self._joined is not scope or self._may_have_ended:
            await self._call(call, "atone_join_local", scope.xid)
            if self._joined is not scope:
                self.end(undone=False)
            self._joined, self._may_have_ended = scope, False
        scope.count(writes)
        self._uncommitted += writes
        if writes:
            scope.open_writers[self] = runner()
        return text

    def offer_spare(self, make: Callable[[], SpareCall]) -> None:
        """Lets a service that has named no database reach the proxy as this connection does."""
        scope = current()
        if scope and self._is_verified and not _control.databases and not scope.spare_call:
            scope.spare_call = make()

    def end(self, *, undone: bool) -> None:
        """The local transaction commits or rolls back."""
        if self._joined:
            self._joined.open_writers.pop(self, None)
            self._joined.count(-self._uncommitted if undone else 0)
        self._joined, self._uncommitted = None, 0

    def failed(self, error: BaseException) -> None:
        """The server may have ended the local transaction, so the next statement joins again."""
        self._may_have_ended = True
        if (scope := current()) and has_code(error, CONFLICT):
            scope.has_conflict = True

    async def _leads_to_atone(self, call: Call, in_transaction: Run | None) -> bool:
        """Asks once. On a plain database the question fails, which must not abort an open local transaction."""
        if self._is_verified or self._is_elsewhere:
            return self._is_verified
        if in_transaction:
            await _run(in_transaction, "SAVEPOINT atone_probe")
        try:
            await self._call(call, "atone_xid")
        except NotAtone:
            self._is_elsewhere = True
            if in_transaction:
                await _run(in_transaction, "ROLLBACK TO SAVEPOINT atone_probe")
        if in_transaction:
            await _run(in_transaction, "RELEASE SAVEPOINT atone_probe")
        return self._is_verified

    async def _call(self, call: Call, function: str, *arguments: str) -> None:
        try:
            await _run(call, function, *arguments)
        except Exception as error:
            if has_code(error, UNKNOWN_FUNCTION):
                raise NotAtone from error
            raise
        self._is_verified = True


async def _run(function: Callable[..., object], *arguments: str) -> None:
    with detached():
        if inspect.isawaitable(result := function(*arguments)):
            await result
