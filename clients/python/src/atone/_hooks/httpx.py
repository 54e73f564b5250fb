"""Forwards the xid in the calls that `httpx` makes."""

from typing import Any

from httpx import AsyncHTTPTransport, HTTPTransport, Request, Response

from .._calls import calling

_handle = HTTPTransport.handle_request
_handle_async = AsyncHTTPTransport.handle_async_request


def _body(request: Request) -> bytes | None:
    stream: Any = request.stream
    if type(stream).__name__ not in ("ByteStream", "MultipartStream"):
        return None
    body = b"".join(stream)
    # A file that cannot seek gives nothing the second time.
    is_whole = request.headers.get("Content-Length", "0") == str(len(body))
    return body if is_whole else None


def _handle_with_xid(transport: HTTPTransport, request: Request) -> Response:
    with calling(request.method, str(request.url), request.headers, lambda: _body(request)) as call:
        response = _handle(transport, request)
    try:
        if call:
            call.answered(response.status_code, response.headers)
    except BaseException:
        response.close()
        raise
    return response


async def _handle_async_with_xid(transport: AsyncHTTPTransport, request: Request) -> Response:
    with calling(request.method, str(request.url), request.headers, lambda: _body(request)) as call:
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
