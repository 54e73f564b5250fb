"""Instruments the libraries that the application imports, without being told of them."""

import functools
import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import sys
import threading
from collections.abc import Sequence
from types import ModuleType

_HOOKS = {
    "aiohttp": "aiohttp",
    "aiomysql": "aiomysql",
    "asyncpg": "asyncpg",
    "concurrent.futures.process": "process_executor",
    "concurrent.futures.thread": "thread_executor",
    "flask": "flask",
    "http.client": "http_client",
    "httpx": "httpx",
    "multiprocessing.pool": "multiprocessing_pool",
    "MySQLdb.connections": "mysqlclient",
    "psycopg": "psycopg",
    "psycopg2": "psycopg2",
    "pymysql": "pymysql",
    "requests": "requests",
    "rest_framework.views": "rest_framework",
    "sqlalchemy": "sqlalchemy",
    "sqlalchemy.orm": "sqlalchemy_orm",
    "starlette._exception_handler": "starlette",
    "starlette.middleware.errors": "starlette_errors",
}
"""For each library's module, the module in `_hooks` that patches it when it is imported."""


def _patch(library: str) -> None:
    importlib.import_module(f"atone._hooks.{_HOOKS[library]}")


@functools.cache
def instrument_libraries() -> None:
    """Patches those that are imported already, and the others once they are."""
    sys.meta_path.insert(0, _Finder())
    for library in _HOOKS:
        if library in sys.modules:
            _patch(library)


class _Finder(importlib.abc.MetaPathFinder):
    """Lets the other finders find a library, and patches it after it has been executed."""

    def __init__(self) -> None:
        self._thread = threading.local()

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name not in _HOOKS or getattr(self._thread, "is_searching", False):
            return None
        self._thread.is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._thread.is_searching = False
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            # A loader may serve other modules too.
            if module.__name__ == name:
                _patch(name)

        spec.loader.exec_module = execute_and_patch  # type: ignore[method-assign]
        return spec
