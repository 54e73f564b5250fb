"""Makes this process the owner of its global transactions, so that Atone rolls them back when it ends.

An owner is an id that one connection announces with `atone_own`. A daemon thread keeps that connection, repeats the
announcement, and reopens the connection when it breaks. A transaction names the owner only while that works.
"""

import contextlib
import dataclasses
import logging
import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Callable

from ._errors import AtoneError, codes
from ._scope import detached
from ._sockets import DriverSocket

FIRST_WAIT_SECONDS = 2.0
"""How long after an owner's start a begin may wait for the first announcement."""
REPEAT_SECONDS = 2.0
REOPEN_SECONDS = 0.5
"""The pause after a failure while transactions are open. Atone waits 5 s for a new announcement."""
VALID_SECONDS = 4.0
"""An older announcement does not show that the connection is still open."""
ANSWER_SECONDS = 10.0
IDLE_SECONDS = 60.0
"""An owner ends after this long without a transaction."""
_MAX_HOST_LENGTH = 63


@dataclasses.dataclass
class OwnerConnection:
    """A connection to the proxy in autocommit, outside all pools. Only the thread that has opened it uses it."""

    driver_connection: object
    announce: Callable[[str], object]
    close: Callable[[], object]


class Owner:
    """One id, and the thread that announces it."""

    def __init__(self, connect: Callable[[], OwnerConnection], wait_seconds: float) -> None:
        self.pid = os.getpid()
        host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:_MAX_HOST_LENGTH]
        self.id = f"{self.pid}@{host}:{secrets.token_hex(8)}"
        self.has_ended = False
        self.failure: str | None = None
        """Why the last announcement has failed."""
        self.last_used = time.monotonic()
        self._connect = connect
        self._connection: OwnerConnection | None = None
        self._socket: DriverSocket | None = None
        self._transactions = 0
        self._wait_until = self.last_used + wait_seconds
        self._valid_until = 0.0

    def start(self) -> None:
        try:
            threading.Thread(target=self._run, name="atone owner", daemon=True).start()
        except RuntimeError:
            self.failure = "no thread can be started"
            self.has_ended = True

    def is_starting(self) -> bool:
        """Whether a begin should wait for the first announcement."""
        return not self.has_ended and time.monotonic() < self._wait_until

    def acquire(self) -> bool:
        """Returns whether a new transaction may name this owner. If so, `release` must follow its decision."""
        with _lock:
            if not self.has_ended and time.monotonic() < self._valid_until:
                self._transactions += 1
                return True
        _warn(self.failure or "the announcement is late")
        return False

    def release(self) -> None:
        with _lock:
            self._transactions -= 1
            self.last_used = time.monotonic()

    def end_if_idle(self, seconds: float) -> None:
        with _lock:
            if self._transactions == 0 and time.monotonic() - self.last_used >= seconds:
                self.has_ended = True

    def leave_to_parent(self) -> None:
        """After a fork, the child must neither keep the parent's connection open nor end it."""
        self.has_ended = True
        if self._socket:
            self._socket.drop_inherited()

    def _run(self) -> None:
        with detached():
            while not self.has_ended:
                pause = self._announce()
                self._wait_until = 0.0
                time.sleep(pause)
                self.end_if_idle(IDLE_SECONDS)
            self._close()

    def _announce(self) -> float:
        """Returns the pause until the next announcement."""
        try:
            if self._connection is None:
                self._connection = self._connect()
                self._socket = DriverSocket.find(self._connection.driver_connection)
                if self._socket:
                    self._socket.limit_retransmission(ANSWER_SECONDS)
            self._connection.announce(self.id)
        except Exception as error:
            with _lock:
                self._valid_until = 0.0
            self.failure = _describe(error)
            self._close()
            if self._transactions > 0:
                return REOPEN_SECONDS
            return REPEAT_SECONDS
        self.failure = None
        self._valid_until = time.monotonic() + VALID_SECONDS
        return REPEAT_SECONDS

    def _close(self) -> None:
        if self._connection:
            # Only a connection that is already broken fails to close.
            with contextlib.suppress(Exception):
                self._connection.close()
        self._connection = None
        self._socket = None


_lock = threading.Lock()
_current: Owner | None = None
_inherited: list[Owner] = []
"""The owners of parent processes. A driver may end its session when its connection is garbage-collected."""
_has_warned = False


def running(connect: Callable[[], OwnerConnection]) -> Owner:
    """The owner of this process. It is started if there is none."""
    global _current
    # A server that forks in C, such as uWSGI, may not run Python's fork hooks.
    if _current and _current.pid != os.getpid():
        _after_fork()
    with _lock:
        if _current is None or _current.has_ended:
            has_failed = _current is not None and _current.failure is not None
            _current = Owner(connect, 0 if has_failed else FIRST_WAIT_SECONDS)
            _current.start()
        _current.last_used = time.monotonic()
        return _current


def end_if_unused() -> None:
    """Closes the connection within `REPEAT_SECONDS`, unless a transaction is open. DROP DATABASE waits longer."""
    if _current:
        _current.end_if_idle(0)


def _after_fork() -> None:
    global _current, _lock
    _lock = threading.Lock()
    if _current:
        _current.leave_to_parent()
        _inherited.append(_current)
    _current = None


def _describe(error: Exception) -> str:
    if isinstance(error, AtoneError):
        return str(error)
    # A driver's message may contain the connection's URL.
    return f"the announcement failed with {next(codes(error), type(error).__name__)}"


def _warn(cause: str) -> None:
    global _has_warned
    if not _has_warned:
        _has_warned = True
        logging.getLogger("atone").warning(
            "a global transaction has no owner, so a crash would leave its locks until its timeout: %s", cause
        )


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
