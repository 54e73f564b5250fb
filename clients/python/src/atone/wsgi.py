"""Joins the transaction of a request's header, in any WSGI application."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ._control import complete
from ._participant import Participant, unjoined_headers
from ._scope import entered

Application = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]


class ParticipantMiddleware:
    """Use it only for callers that you trust, and never at a public edge."""

    def __init__(self, app: Application) -> None:
        self._app = app

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        xid = environ.get("HTTP_ATONE_XID", environ.get("HTTP_TX_XID"))
        if xid is None:
            marks = unjoined_headers(environ["REQUEST_METHOD"])

            def start_marked(status: str, headers: list[tuple[str, str]], *error: Any, **named: Any) -> Any:
                return start_response(status, [*headers, *marks], *error, **named)

            return self._app(environ, start_marked)
        try:
            participant = Participant(xid, is_async=False)
        except ValueError as malformed:
            start_response("400 Bad Request", [("Content-Type", "text/plain")])
            return [str(malformed).encode()]

        def start(status: str, headers: list[tuple[str, str]], *error: Any) -> Any:
            complete(participant.before_response(int(status[:3])))
            return start_response(status, headers + participant.headers(), *error)

        return _Body(participant, lambda: self._app(environ, start))


class _Body:
    """Produces each part of a response inside the transaction. The server's thread stays outside in between."""

    def __init__(self, participant: Participant, respond: Callable[[], Iterable[bytes]]) -> None:
        self._participant = participant
        self._body = self._step(respond)

    def _step(self, work: Callable[[], Any]) -> Any:
        try:
            with entered(self._participant.scope):
                return work()
        except BaseException:
            complete(self._participant.before_response(500))
            complete(self._participant.end())
            raise

    def __iter__(self) -> Iterator[bytes]:
        parts = self._step(lambda: iter(self._body))
        while (part := self._step(lambda: next(parts, None))) is not None:
            yield part
        complete(self._participant.end())

    def close(self) -> None:
        complete(self._participant.end())
        if hasattr(self._body, "close"):
            self._body.close()
