"""Forwards the xid in the calls that `requests` makes."""

from typing import Any

from requests import PreparedRequest, Response
from requests.adapters import HTTPAdapter

from .._calls import calling

_send = HTTPAdapter.send


def _send_with_xid(adapter: HTTPAdapter, request: PreparedRequest, *args: Any, **kwargs: Any) -> Response:
    with calling(request.method or "", request.url or "", request.headers) as call:
        response = _send(adapter, request, *args, **kwargs)
    if call:
        call.answered(response.status_code, response.headers)
    return response


HTTPAdapter.send = _send_with_xid  # type: ignore[assignment,method-assign]
