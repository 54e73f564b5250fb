"""This service's part in a global transaction."""

import contextlib
import functools
import re
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import ParamSpec, TypeVar

from ._errors import AtoneError

P = ParamSpec("P")
T = TypeVar("T")

_XID = re.compile(r"[0-7][0-9A-HJKMNP-TV-Za-hjkmnp-tv-z]{25}")


class Scope:
    """Tasks and threads that inherit it share it until it ends."""

    def __init__(self, xid: str, *, decides: bool) -> None:
        if not _XID.fullmatch(xid):
            raise ValueError("the xid is malformed: it must be one that Atone issued")
        self.xid = xid
        self.on_commit: list[Callable[[], object]] | None = [] if decides else None
        self.writes = 0
        """The writes and calls that may have taken effect. A local rollback takes its own back."""
        self.has_conflict = False
        """A statement met a deadlock or a lock timeout, here or in a service that was called."""
        self.nested_failure: BaseException | None = None
        """The exception of a nested block that had written."""
        self.has_ended = False
        self._lock = threading.Lock()

    def count(self, writes: int) -> None:
        with self._lock:
            self.writes += writes


variable: ContextVar[Scope | None] = ContextVar("atone", default=None)


def current() -> Scope | None:
    scope = variable.get()
    return None if scope is None or scope.has_ended else scope


@contextlib.contextmanager
def entered(scope: Scope | None) -> Iterator[None]:
    token = variable.set(scope)
    try:
        yield
    finally:
        variable.reset(token)


def is_active() -> bool:
    """Whether this code runs in a global transaction."""
    return current() is not None


def detached() -> contextlib.AbstractContextManager[None]:
    """Runs a block outside the global transaction. It needs a local transaction of its own."""
    return entered(None)


def carry(function: Callable[P, T]) -> Callable[P, T]:
    """Makes a function run in the current transaction on any thread, as long as this block lasts."""
    scope = current()

    @functools.wraps(function)
    def carried(*args: P.args, **kwargs: P.kwargs) -> T:
        with entered(scope):
            return function(*args, **kwargs)

    return carried


def forward() -> str | None:
    """The xid, for a call to another service. Whoever knows it can decide the transaction."""
    scope = current()
    if scope is None:
        return None
    # That service may write, so a later failure here rolls back.
    scope.count(1)
    return scope.xid


def on_commit(action: Callable[[], object]) -> None:
    """Runs the action after the global commit, or at once outside a transaction."""
    scope = current()
    if scope is None:
        action()
    elif scope.on_commit is None:
        raise AtoneError("on_commit works only in the service that began the transaction; use atone_publish")
    else:
        scope.on_commit.append(action)
