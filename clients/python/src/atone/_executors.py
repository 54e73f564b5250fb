"""Gives a task the transaction of the code that hands it to a pool of threads or processes."""

import functools
from collections.abc import Callable
from typing import Any

from ._participant import join
from ._scope import Scope, current, entered, forward

Task = Callable[..., Any]


def for_thread(task: Task) -> Task:
    scope = current()
    return task if scope is None else functools.partial(_run_in_scope, scope, task)


def for_process(task: Task) -> Task:
    """The other process is a participant. Its result can be pickled if the task can."""
    return functools.partial(_run_joined, forward(), task)


def _run_in_scope(scope: Scope, task: Task, /, *args: Any, **kwargs: Any) -> Any:
    with entered(scope):
        return task(*args, **kwargs)


def _run_joined(xid: str | None, task: Task, /, *args: Any, **kwargs: Any) -> Any:
    # A worker that was forked in a block has a copy of that block's scope, which never ends.
    with entered(None) if xid is None else join(xid):
        return task(*args, **kwargs)
