"""Tells a participant of an exception that Starlette or FastAPI answers by itself, whatever the status."""

import sys
from typing import Any

from .._scope import record_exception

_module: Any = sys.modules["starlette._exception_handler"]
_look_up = _module._lookup_exception_handler


def _record_and_look_up(*args: Any) -> Any:
    record_exception()
    return _look_up(*args)


_module._lookup_exception_handler = _record_and_look_up
