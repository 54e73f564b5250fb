"""Runs the tasks of a `ThreadPoolExecutor`, and so of `run_in_executor`, in their submitter's transaction."""

from concurrent.futures.thread import ThreadPoolExecutor
from typing import Any

from .._executors import Task, for_thread

_submit = ThreadPoolExecutor.submit


def _submit_carried(executor: ThreadPoolExecutor, task: Task, /, *args: Any, **kwargs: Any) -> Any:
    return _submit(executor, for_thread(task), *args, **kwargs)


ThreadPoolExecutor.submit = _submit_carried  # type: ignore[assignment,method-assign]
