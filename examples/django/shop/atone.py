"""Middleware that tags each statement with the xid of the current request."""

from collections.abc import Callable
from typing import Any

from django.db import connection
from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest

View = Callable[[HttpRequest], HttpResponse]


def middleware(view: View) -> View:
    def handle(request: HttpRequest) -> HttpResponse:
        xid = request.headers.get("Atone-Xid", request.headers.get("TX_XID"))
        if xid is None:
            return view(request)
        if not xid.isalnum():
            return HttpResponseBadRequest("malformed Atone-Xid")

        def tag(execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
            return execute(f"/*atone_xid='{xid}'*/ {sql}", *rest)

        with connection.execute_wrapper(tag):
            return view(request)

    return handle
