"""Puts the statements of one connection into their global transaction."""

from collections.abc import Callable

from ._errors import CONFLICT, UNKNOWN_FUNCTION, NotAtone, has_code
from ._scope import Scope, current, detached
from ._sql import Kind, kind_of, tagged

Call = Callable[..., object]
"""Runs one of Atone's functions on the connection, given its name and its arguments."""


class Session:
    """A local transaction joins before its first statement, so that texts stay the same and drivers' caches keep
    working. An autocommit statement gets a tag instead."""

    def __init__(self) -> None:
        self._is_verified = False
        self._joined: Scope | None = None
        self._uncommitted = 0
        self._may_have_ended = False

    def prepare(self, text: str, autocommits: bool, call: Call) -> str:
        """Returns the text to send."""
        scope = current()
        if scope is None and self._joined is None:
            return text
        kind = kind_of(text)
        if kind in (Kind.BEGIN, Kind.COMMIT, Kind.MIXED, Kind.ROLLBACK):
            self.end(undone=kind is Kind.ROLLBACK)
        if scope is None or kind not in (Kind.READ, Kind.WRITE, Kind.MIXED):
            return text
        writes = int(kind is not Kind.READ)
        if autocommits or kind is Kind.MIXED:
            # A database would ignore the tag, and nothing would be undone.
            if not self._is_verified:
                self._call(call, "atone_xid")
            scope.count(writes)
            return tagged(text, scope.xid)
        if self._joined is not scope or self._may_have_ended:
            self._call(call, "atone_join_local", scope.xid)
            if self._joined is not scope:
                self._uncommitted = 0
            self._joined, self._may_have_ended = scope, False
        scope.count(writes)
        self._uncommitted += writes
        return text

    def end(self, *, undone: bool) -> None:
        """The local transaction commits or rolls back."""
        if self._joined and undone:
            self._joined.count(-self._uncommitted)
        self._joined, self._uncommitted = None, 0

    def failed(self, error: BaseException) -> None:
        """The server may have ended the local transaction, so the next statement joins again."""
        self._may_have_ended = True
        if (scope := current()) and has_code(error, CONFLICT):
            scope.has_conflict = True

    def _call(self, call: Call, function: str, *arguments: str) -> None:
        try:
            with detached():
                call(function, *arguments)
        except Exception as error:
            if has_code(error, UNKNOWN_FUNCTION):
                raise NotAtone from error
            raise
        self._is_verified = True
