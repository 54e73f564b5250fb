"""Adds a participant's acknowledgement to Starlette's 500, which is sent from outside all middleware.

Without it, the caller would take that response for a load balancer's.
"""

import sys
from typing import Any

from .._http import ASGI_HEADERS_KEY

_Middleware = sys.modules["starlette.middleware.errors"].ServerErrorMiddleware
_call = _Middleware.__call__


async def _call_with_headers(middleware: Any, scope: Any, receive: Any, send: Any) -> None:
    headers: list[tuple[bytes, bytes]] = []
    scope[ASGI_HEADERS_KEY] = headers

    async def send_with_headers(message: Any) -> None:
        if headers and message["type"] == "http.response.start":
            message["headers"] = [*message.get("headers", ()), *headers]
        await send(message)

    await _call(middleware, scope, receive, send_with_headers)


_Middleware.__call__ = _call_with_headers
