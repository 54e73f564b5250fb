"""Forwards the xid in the calls that `requests` makes."""

from collections.abc import Iterable
from typing import Any

from requests import PreparedRequest, Response
from requests.adapters import HTTPAdapter

from ._http import Hosts, observe

_send = HTTPAdapter.send


def instrument(forward_to: Iterable[str]) -> None:
    """Sends the xid to these hosts: `host`, `host:port` or `*.domain`. Each redirect is judged by itself."""
    hosts = Hosts(forward_to)

    def send(adapter: HTTPAdapter, request: PreparedRequest, *args: Any, **kwargs: Any) -> Response:
        added = hosts.headers(request.url or "")
        request.headers.update(added)
        try:
            response = _send(adapter, request, *args, **kwargs)
        finally:
            # A redirect copies the request.
            for name in added:
                del request.headers[name]
        observe(response.headers)
        return response

    HTTPAdapter.send = send  # type: ignore[assignment,method-assign]
