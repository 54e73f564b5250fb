"""Tells a participant of an exception that Flask answers by itself, whatever the status."""

from typing import Any

from flask import Flask

from .._scope import record_exception

_handle = Flask.handle_user_exception


def _record_and_handle(app: Flask, error: Exception) -> Any:
    record_exception()
    return _handle(app, error)


Flask.handle_user_exception = _record_and_handle  # type: ignore[assignment,method-assign]
