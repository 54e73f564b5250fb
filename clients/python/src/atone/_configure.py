"""Changes the package's settings."""

import threading
from collections.abc import Iterable

from . import _settings
from ._calls import list_hosts
from ._libraries import instrument_libraries


def configure(
    *,
    strict: bool | None = None,
    forward_to: Iterable[str] | None = None,
    max_concurrency: int | None = None,
    testing: bool | None = None,
    ownership: bool | None = None,
    defer_commit_hooks: bool | None = None,
    hook_contexts: Iterable[_settings.HookContext] | None = None,
) -> None:
    """Changes the settings that are given.

    `strict`: work that may not be covered makes its transaction fail. It is on by default. False only warns.
    `forward_to`: the hosts that get the xid, as `host`, `host:port` or `*.domain`.
    `max_concurrency`: the most global transactions that this process runs at once.
    `testing`: blocks run without a global transaction, so that a test suite needs no proxy.
    `ownership`: Atone rolls back the open transactions of this process when it ends. It is on by default.
    `defer_commit_hooks`: Django's `on_commit` waits for the global commit. It is on by default.
    `hook_contexts`: functions that are called at the local commit. Each returns a context manager for such a hook.
    """
    if hook_contexts is not None:
        contexts = list(hook_contexts)
        if not all(map(callable, contexts)):
            raise TypeError("hook_contexts is a list of functions")
        _settings.hook_contexts = contexts
    if defer_commit_hooks is not None:
        _settings.defers_commit_hooks = defer_commit_hooks
    if max_concurrency is not None:
        if max_concurrency < 1:
            raise ValueError("max_concurrency must be at least 1")
        _settings.turns = threading.Semaphore(max_concurrency)
    if forward_to is not None:
        list_hosts("configure", forward_to)
    if strict is not None:
        _settings.is_strict = strict
    if testing is not None:
        _settings.is_testing = testing
    if ownership is not None:
        _settings.has_ownership = ownership
    instrument_libraries()
