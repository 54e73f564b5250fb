"""This service's part in a global transaction."""

import abc
import asyncio
import contextlib
import functools
import re
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import Any, ParamSpec, TypeVar

from ._errors import AtoneError

P = ParamSpec("P")
T = TypeVar("T")

_XID = re.compile(r"[0-7][0-9A-HJKMNP-TV-Za-hjkmnp-tv-z]{25}")

SpareCall = Callable[..., Coroutine[Any, Any, str]]
"""Opens a connection, runs one of Atone's functions there, and closes it. It gets a thread and an event loop."""


def runner() -> object:
    """The task or else the thread that runs this code."""
    with contextlib.suppress(RuntimeError):
        if task := asyncio.current_task():
            return task
    return threading.current_thread()


class Unit(abc.ABC):
    """An ORM's session, which may hold changes that it has not sent yet."""

    runner: object

    @abc.abstractmethod
    def has_pending(self) -> bool: ...

    @abc.abstractmethod
    async def flush(self, is_async: bool) -> None: ...

    @abc.abstractmethod
    async def discard(self, is_async: bool) -> None:
        """Rolls its local transaction back, and forgets the values that the global rollback undoes."""

    @abc.abstractmethod
    def is_clean(self) -> bool:
        """Whether it has neither a local transaction nor loaded values."""


unsent_finders: list[Callable[[], list[object]]] = []
"""For each ORM, a function that lists its sessions with changes that they have not sent."""


class Scope:
    """Tasks and threads that inherit it share it until it ends. After a rollback they stay in it, so that the proxy
    refuses their writes."""

    def __init__(self, xid: str, *, decides: bool) -> None:
        if not _XID.fullmatch(xid):
            raise ValueError("the xid is malformed: it must be one that Atone issued")
        self.xid = xid
        self.on_commit: list[Callable[[], object]] | None = [] if decides else None
        self.writes = 0
        """The writes and calls that may have taken effect. A local rollback takes its own back."""
        self.has_conflict = False
        """A statement met a deadlock or a lock timeout, here or in a service that was called."""
        self.failure: AtoneError | None = None
        """What prevents the commit, such as the exception of a nested block that had written."""
        self.unanswered: dict[object, str] = {}
        """The calls that have no answer, each with its host."""
        self.open_writers: dict[object, object] = {}
        """The sessions whose open local transaction has written, each with its `runner`."""
        self.units: dict[object, Unit] = {}
        """The ORM's sessions that were used."""
        self.await_commit: Callable[[Callable[[], object]], None] | None = None
        """A participant's way to run an action once the transaction has committed."""
        self.spare_call: SpareCall | None = None
        """Reaches the proxy as a connection of this scope has. A service that has named no database rolls back so."""
        self.has_failed = False
        """A participant's handler has raised, whatever status that is answered with."""
        self.has_ended = self.is_rolled_back = self.is_committed = False
        self._lock = threading.Lock()

    def count(self, writes: int) -> None:
        with self._lock:
            self.writes += writes

    def obstacle(self) -> AtoneError | None:
        """Why the transaction must not commit, if there is a reason."""
        hosts = list(self.unanswered.values())
        if self.failure or not hosts:
            return self.failure
        return AtoneError(f"a call to {hosts[0]} got no answer, so half of its work may be done")

    def after_commit(self, action: Callable[[], object]) -> None:
        """Runs a framework's own commit hook after the global commit, whichever service decides."""
        if self.is_committed:
            action()
        elif self.on_commit is not None:
            self.on_commit.append(action)
        elif self.await_commit:
            self.await_commit(action)


variable: ContextVar[Scope | None] = ContextVar("atone", default=None)


def current() -> Scope | None:
    scope = variable.get()
    return None if scope is None or scope.has_ended and not scope.is_rolled_back else scope


def current_xid() -> str | None:
    """The xid of this code's global transaction. Whoever knows it can decide the transaction."""
    scope = current()
    return scope.xid if scope else None


def record_exception() -> None:
    """A web framework is about to answer an exception."""
    if scope := current():
        scope.has_failed = True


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
