"""Runs the tasks of `multiprocessing`'s `Pool` and `ThreadPool` in their submitter's transaction."""

import functools
from collections.abc import Callable
from multiprocessing.pool import Pool, ThreadPool
from typing import Any

from .._executors import Task, for_process, for_thread


def _carrying(submit: Callable[..., Any]) -> Callable[..., Any]:
    # A caller may pass the task by the name `func`.
    @functools.wraps(submit)
    def submit_carried(pool: Pool, func: Task, *args: Any, **kwargs: Any) -> Any:
        carried = for_thread(func) if isinstance(pool, ThreadPool) else for_process(func)
        return submit(pool, carried, *args, **kwargs)

    return submit_carried


# `apply` calls `apply_async`.
for _name in ("apply_async", "imap", "imap_unordered", "map", "map_async", "starmap", "starmap_async"):
    setattr(Pool, _name, _carrying(getattr(Pool, _name)))
