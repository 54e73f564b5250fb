"""Reads the setting `ATONE`, and instruments the databases."""

from django.apps import AppConfig
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from ._databases import instrument


class AtoneConfig(AppConfig):
    name = "atone.django"
    label = "atone"

    def ready(self) -> None:
        options = {"DATABASE": "default", "EXCLUDE": [], **getattr(settings, "ATONE", {})}
        if unknown := options.keys() - {"DATABASE", "EXCLUDE"}:
            raise ImproperlyConfigured(f"ATONE has only the keys DATABASE and EXCLUDE, not {sorted(unknown)}")
        if unknown := {options["DATABASE"], *options["EXCLUDE"]} - settings.DATABASES.keys():
            raise ImproperlyConfigured(f"ATONE names {sorted(unknown)}, which DATABASES does not have")
        instrument(options["DATABASE"], options["EXCLUDE"])
