"""Runs the tasks of a `ProcessPoolExecutor` in their submitter's transaction."""

from concurrent.futures.process import ProcessPoolExecutor
from typing import Any

from .._executors import Task, for_process

_submit = ProcessPoolExecutor.submit


def _submit_carried(executor: ProcessPoolExecutor, task: Task, /, *args: Any, **kwargs: Any) -> Any:
    return _submit(executor, for_process(task), *args, **kwargs)


ProcessPoolExecutor.submit = _submit_carried  # type: ignore[assignment,method-assign]
