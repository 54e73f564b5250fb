"""Joins the transaction of a request's header, in any ASGI application."""

import sys
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from ._http import ASGI_HEADERS_KEY
from ._libraries import instrument_libraries
from ._participant import Participant, unjoined_headers
from ._scope import entered

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class ParticipantMiddleware:
    """Use it only for callers that you trust, and never at a public edge."""

    def __init__(self, app: Callable[[Message, Receive, Send], Awaitable[None]]) -> None:
        instrument_libraries()
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        headers = dict(scope["headers"]) if scope["type"] == "http" else {}
        xid = headers.get(b"atone-xid", headers.get(b"tx_xid"))
        if xid is None:
            # A server may start a request in the context of the connection's previous one.
            with entered(None):
                return await self._run_unjoined(scope, receive, send)
        try:
            participant = Participant(xid.decode("latin-1"), is_async=True)
        except ValueError as malformed:
            return await _respond(send, 400, str(malformed))
        has_started = False

        async def guarded(message: Message) -> None:
            nonlocal has_started
            if message["type"] == "http.response.start":
                # A handler for a status, such as 404, sends its response while its exception is being handled.
                participant.scope.has_failed |= message["status"] >= 400 and sys.exc_info()[1] is not None
                await participant.before_response(message["status"])
                has_started = True
                message["headers"] = [*message.get("headers", ()), *_encoded(participant.headers())]
            elif not message.get("more_body"):
                # Background tasks follow within the same call.
                await participant.end()
                participant.leave()
            await send(message)

        try:
            with entered(participant.scope):
                await self._app(scope, receive, guarded)
        except BaseException:
            if not participant.scope.has_ended:
                await participant.before_response(500)
            if ASGI_HEADERS_KEY in scope:
                scope[ASGI_HEADERS_KEY].extend(_encoded(participant.headers()))
            elif participant.scope.has_conflict and not has_started:
                # The response of an outer error handler would lack the header.
                await _respond(guarded, 500, "a deadlock or lock timeout; the transaction may be retried")
            raise
        finally:
            await participant.end()

    async def _run_unjoined(self, scope: Message, receive: Receive, send: Send) -> None:
        marks = _encoded(unjoined_headers(scope["method"])) if scope["type"] == "http" else []

        async def marked(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), *marks]
            await send(message)

        try:
            await self._app(scope, receive, marked)
        except BaseException:
            if ASGI_HEADERS_KEY in scope:
                scope[ASGI_HEADERS_KEY].extend(marks)
            raise


def _encoded(headers: list[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers]


async def _respond(send: Send, status: int, text: str) -> None:
    await send({"type": "http.response.start", "status": status, "headers": [(b"content-type", b"text/plain")]})
    await send({"type": "http.response.body", "body": text.encode()})
