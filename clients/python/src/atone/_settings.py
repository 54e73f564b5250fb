"""The package's settings, and what it does about work that a global transaction may not cover."""

import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager

from ._errors import AtoneError
from ._scope import Scope

HookContext = Callable[[], AbstractContextManager[object]]
"""Is called at a local commit. A commit hook later runs within its result."""

hook_contexts: list[HookContext] = []
defers_commit_hooks = True
is_strict = True
is_testing = False
has_ownership = True
turns: threading.Semaphore | None = None
"""The places of `max_concurrency`."""

_warned: set[str] = set()


def warn_once(message: str) -> None:
    if message not in _warned:
        _warned.add(message)
        logging.getLogger("atone").warning("%s", message)


def not_covered(scope: Scope, error: AtoneError) -> None:
    """Prevents the commit and raises the error. If strict mode is turned off, it only warns once."""
    if not is_strict:
        return warn_once(str(error))
    scope.failure = scope.failure or error
    raise error
