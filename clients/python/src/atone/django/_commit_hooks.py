"""Makes Django's `transaction.on_commit` wait for the global commit.

The hook then runs late, and in a participant on another thread. So it gets back the context variables and the schema of
its local commit. A router may depend on other state. If it answers differently for that reason, the hook's write fails.
"""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Callable, Iterator
from typing import Any

from asgiref.sync import _restore_context, sync_to_async
from django.apps import apps
from django.db import connections, router

from .. import _settings
from .._errors import AtoneError
from .._scope import current, detached, runner

_wrong_routes: contextvars.ContextVar[dict[object, object] | None] = contextvars.ContextVar(
    "atone routes", default=None
)
"""In a hook, the answers of the routers that have changed between the local commit and the hook's start, by model."""
_db_for_write = router.db_for_write


def on_commit(alias: str, register: Callable[..., None], func: Callable[[], object], robust: bool = False) -> None:
    scope = current()
    if scope is None or not callable(func) or not _settings.defers_commit_hooks:
        return register(func, robust)
    register(lambda: scope.after_commit(_Hook(alias, func, robust)), robust)


def check_routers() -> None:
    def db_for_write(model: Any, **hints: Any) -> Any:
        alias = _db_for_write(model, **hints)
        if (_wrong_routes.get() or {}).get(model) == alias:
            raise AtoneError(
                f"a commit hook would write {model.__name__} to another database than at its local commit; "
                "add the router's state to HOOK_CONTEXTS"
            )
        return alias

    router.db_for_write = db_for_write  # type: ignore[method-assign]


class _Hook:
    """A hook, with the state of the local commit at which it is made."""

    def __init__(self, alias: str, func: Callable[[], object], robust: bool) -> None:
        self._alias = alias
        self._func = func
        self._robust = robust
        with detached():
            self._variables = contextvars.copy_context()
            self._own_contexts = [capture() for capture in _settings.hook_contexts]
            self._schema = _schema(connections[alias])
            self._routes = _routes()
        # django-tenants keeps the tenant on the connection, and sets the schema from it for each cursor.
        self._tenant = getattr(connections[alias], "tenant", None)

    def __call__(self) -> object:
        """The block may be asynchronous, and Django's ORM refuses to run on an event loop."""
        if isinstance(runner(), asyncio.Task):
            return sync_to_async(lambda: self._variables.run(self._run))()
        return self._variables.run(self._run)

    def _run(self) -> None:
        # Django keeps the time zone and the language in asgiref's `Local`, whose variable is valid for only one thread.
        # This is how asgiref itself hands it to another. It has no public function for that.
        _restore_context(contextvars.copy_context())
        try:
            with contextlib.ExitStack() as restored:
                restored.enter_context(self._in_schema(connections[self._alias]))
                for context in self._own_contexts:
                    restored.enter_context(context)
                _wrong_routes.set({model: now for model, now in _routes().items() if now != self._routes.get(model)})
                self._func()
        except Exception:
            if not self._robust:
                raise
            logging.getLogger("atone").exception("a commit hook failed")

    @contextlib.contextmanager
    def _in_schema(self, connection: Any) -> Iterator[None]:
        with contextlib.ExitStack() as undo:
            if self._tenant is not None and hasattr(connection, "set_tenant"):
                undo.callback(connection.set_tenant, connection.tenant)
                connection.set_tenant(self._tenant)
            found = _schema(connection)
            if found != self._schema:
                _set_schema(connection, self._schema)
                undo.callback(_set_schema, connection, found)
            yield


def _routes() -> dict[object, object]:
    routes: dict[object, object] = {}
    models = [model for app in apps.all_models.values() for model in app.values()] if router.routers else []
    for model in models:
        # A router that raises here also stops the model's writes.
        with contextlib.suppress(Exception):
            routes[model] = _db_for_write(model)
    return routes


def _schema(connection: Any) -> str | None:
    query = {"postgresql": "SHOW search_path", "mysql": "SELECT DATABASE()"}.get(connection.vendor)
    if query is None:
        return None
    with connection.cursor() as cursor:
        cursor.execute(query)
        schema: str | None = cursor.fetchone()[0]
        return schema


def _set_schema(connection: Any, schema: str | None) -> None:
    if schema is None:
        # MySQL has no statement that leaves a database.
        connection.close()
        return
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("SELECT set_config('search_path', %s, false)", [schema])
        else:
            cursor.execute(f"USE `{schema.replace('`', '``')}`")
