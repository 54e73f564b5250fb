"""Tells a participant of an exception that Django REST framework answers by itself, whatever the status."""

import sys
from typing import Any

from .._scope import record_exception

# Its package has no attribute `views` yet while that module is being imported.
_View = sys.modules["rest_framework.views"].APIView
_handle = _View.handle_exception


def _record_and_handle(view: Any, error: Exception) -> Any:
    record_exception()
    return _handle(view, error)


_View.handle_exception = _record_and_handle
