"""Forwards the xid in the calls that `httpx` makes."""

from httpx import AsyncHTTPTransport, HTTPTransport, Request, Response

from .._calls import calling

_handle = HTTPTransport.handle_request
_handle_async = AsyncHTTPTransport.handle_async_request


def _handle_with_xid(transport: HTTPTransport, request: Request) -> Response:
    with calling(request.method, str(request.url), request.headers) as call:
        response = _handle(transport, request)
    try:
        if call:
            call.answered(response.status_code, response.headers)
    except BaseException:
        response.close()
        raise
    return response


async def _handle_async_with_xid(transport: AsyncHTTPTransport, request: Request) -> Response:
    with calling(request.method, str(request.url), request.headers) as call:
        response = await _handle_async(transport, request)
    try:
        if call:
            call.answered(response.status_code, response.headers)
    except BaseException:
        await response.aclose()
        raise
    return response


HTTPTransport.handle_request = _handle_with_xid  # type: ignore[assignment,method-assign]
AsyncHTTPTransport.handle_async_request = _handle_async_with_xid  # type: ignore[assignment,method-assign]
