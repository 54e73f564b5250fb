"""Forwards the xid in the calls that `httpx` makes."""

import contextlib
from collections.abc import Iterable, Iterator

from httpx import AsyncHTTPTransport, HTTPTransport, Request, Response

from ._http import Hosts, observe

_handle = HTTPTransport.handle_request
_handle_async = AsyncHTTPTransport.handle_async_request


def instrument(forward_to: Iterable[str]) -> None:
    """Sends the xid to these hosts: `host`, `host:port` or `*.domain`. Each redirect is judged by itself."""
    hosts = Hosts(forward_to)

    @contextlib.contextmanager
    def with_xid(request: Request) -> Iterator[None]:
        added = hosts.headers(str(request.url))
        request.headers.update(added)
        try:
            yield
        finally:
            # A redirect copies the request.
            for name in added:
                del request.headers[name]

    def handle(transport: HTTPTransport, request: Request) -> Response:
        with with_xid(request):
            response = _handle(transport, request)
        observe(response.headers)
        return response

    async def handle_async(transport: AsyncHTTPTransport, request: Request) -> Response:
        with with_xid(request):
            response = await _handle_async(transport, request)
        observe(response.headers)
        return response

    HTTPTransport.handle_request = handle  # type: ignore[assignment,method-assign]
    AsyncHTTPTransport.handle_async_request = handle_async  # type: ignore[assignment,method-assign]
