"""Runs a participant's commit hooks in the background, once another service has committed their transaction."""

import contextlib
import logging
import threading
import time
from collections.abc import Callable

from . import _control

_PAUSE_SECONDS = 0.1
_MAX_WAIT_SECONDS = 660
"""A transaction lasts for at most ten minutes."""

_lock = threading.Lock()
_waiting: dict[str, tuple[float, list[Callable[[], object]]]] = {}
"""By xid, the time at which to give up and the hooks."""
_poller: threading.Thread | None = None
_log = logging.getLogger("atone")


def await_commit(xid: str, action: Callable[[], object]) -> None:
    global _poller
    with _lock:
        _, actions = _waiting.setdefault(xid, (time.monotonic() + _MAX_WAIT_SECONDS, []))
        actions.append(action)
        # After a fork, the parent's thread is not alive.
        if _poller is None or not _poller.is_alive():
            _poller = threading.Thread(target=_poll, name="atone commit hooks", daemon=True)
            _poller.start()


def _poll() -> None:
    global _poller
    while True:
        time.sleep(_PAUSE_SECONDS)
        with _lock:
            waiting = dict(_waiting)
            if not waiting:
                _poller = None
                break
        for xid, (deadline, _) in waiting.items():
            status = "active" if time.monotonic() < deadline else "unknown"
            # An error leaves the outcome open.
            with contextlib.suppress(Exception):
                status = _control.databases[0].call("atone_status", xid)
            if status != "active":
                _finish(xid, status)
    _control.databases[0].release_thread()


def _finish(xid: str, status: str) -> None:
    with _lock:
        _, actions = _waiting.pop(xid)
    if status == "unknown":
        _log.warning("commit hooks were dropped, because their transaction's outcome is unknown")
    for action in actions if status == "committed" else ():
        try:
            action()
        except Exception:
            _log.exception("a commit hook failed")
