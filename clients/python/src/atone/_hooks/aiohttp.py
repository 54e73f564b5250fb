"""Forwards the xid in the calls that `aiohttp` makes, by a middleware that every request gets."""

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import BytesIOPayload, BytesPayload, ClientRequest, ClientResponse, ClientSession, MultipartWriter

from .._calls import UnlistedCall, calling, is_listed
from .._errors import AtoneError
from .._scope import current
from .._settings import not_covered

_request = ClientSession._request
_HAS_MIDDLEWARES = "middlewares" in inspect.signature(_request).parameters


def _body(payload: object) -> bytes | None:
    if isinstance(payload, BytesPayload | BytesIOPayload):
        return payload.decode("latin-1").encode("latin-1")
    if isinstance(payload, MultipartWriter):
        parts = [(dict(part.headers), _body(part)) for part, *_ in payload]
        return None if any(body is None for _, body in parts) else repr(parts).encode()
    return payload if isinstance(payload, bytes) else None


async def _with_xid(
    request: ClientRequest, send: Callable[[ClientRequest], Awaitable[ClientResponse]]
) -> ClientResponse:
    with calling(request.method, str(request.url), request.headers, lambda: _body(request.body)) as call:
        response = await send(request)
    try:
        if call:
            call.answered(response.status, response.headers)
    except BaseException:
        response.close()
        raise
    return response


async def _request_with_xid(session: ClientSession, method: str, url: Any, **options: Any) -> ClientResponse:
    scope = current()
    if scope and _HAS_MIDDLEWARES:
        given = options.get("middlewares")
        options["middlewares"] = (*(session._middlewares if given is None else given), _with_xid)
    elif scope and is_listed(str(session._build_url(url))):
        not_covered(scope, AtoneError("aiohttp before 3.12 cannot forward the xid; upgrade aiohttp"))
    response = await _request(session, method, url, **options)
    if scope and not _HAS_MIDDLEWARES:
        try:
            UnlistedCall(scope, str(response.url)).answered(response.status, response.headers)
        except BaseException:
            response.close()
            raise
    return response


ClientSession._request = _request_with_xid  # type: ignore[assignment,method-assign]
