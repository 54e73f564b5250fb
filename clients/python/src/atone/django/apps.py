"""Reads the setting `ATONE`, and instruments the databases."""

from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .._configure import configure
from ._databases import instrument

_DEFAULTS: dict[str, Any] = {
    "DATABASE": "default",
    "DEFER_COMMIT_HOOKS": None,
    "EXCLUDE": [],
    "FORWARD_TO": None,
    "HOOK_CONTEXTS": [],
    "MAX_CONCURRENCY": None,
    "OWNERSHIP": None,
    "STRICT": None,
    "TESTING": None,
}


class AtoneConfig(AppConfig):
    name = "atone.django"
    label = "atone"

    def ready(self) -> None:
        options = {**_DEFAULTS, **getattr(settings, "ATONE", {})}
        if unknown := options.keys() - _DEFAULTS.keys():
            raise ImproperlyConfigured(f"ATONE has only the keys {', '.join(_DEFAULTS)}, not {sorted(unknown)}")
        if unknown := {options["DATABASE"], *options["EXCLUDE"]} - settings.DATABASES.keys():
            raise ImproperlyConfigured(f"ATONE names {sorted(unknown)}, which DATABASES does not have")
        configure(
            strict=options["STRICT"],
            forward_to=options["FORWARD_TO"],
            max_concurrency=options["MAX_CONCURRENCY"],
            testing=options["TESTING"],
            ownership=options["OWNERSHIP"],
            defer_commit_hooks=options["DEFER_COMMIT_HOOKS"],
            hook_contexts=[import_string(path) for path in options["HOOK_CONTEXTS"]] or None,
        )
        instrument(options["DATABASE"], options["EXCLUDE"])
