"""Forwards the xid in the calls that `requests` makes."""

from typing import Any

from requests import PreparedRequest, Response
from requests.adapters import HTTPAdapter

from .._calls import calling

_send = HTTPAdapter.send


def _body(request: PreparedRequest) -> bytes | None:
    body = b"" if request.body is None else request.body
    if isinstance(body, str):
        return body.encode()
    return body if isinstance(body, bytes) else None


def _send_with_xid(adapter: HTTPAdapter, request: PreparedRequest, *args: Any, **kwargs: Any) -> Response:
    with calling(request.method or "", request.url or "", request.headers, lambda: _body(request)) as call:
        response = _send(adapter, request, *args, **kwargs)
    try:
        if call:
            call.answered(response.status_code, response.headers)
    except BaseException:
        response.close()
        raise
    return response


HTTPAdapter.send = _send_with_xid  # type: ignore[assignment,method-assign]
