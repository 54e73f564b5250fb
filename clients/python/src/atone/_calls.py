"""Calls to other services within a global transaction."""

import contextlib
import re
import socket
from collections.abc import Callable, Container, Iterable, Iterator, MutableMapping
from contextvars import ContextVar
from typing import Any
from urllib.parse import urlsplit

from ._errors import AtoneError
from ._http import CONFLICT_HEADER, IDEMPOTENCY_HEADER, JOINED_HEADER, SAFE_METHODS, UNJOINED_HEADER, XID_HEADERS
from ._scope import Scope, current
from ._settings import not_covered

_NOT_CONNECTED = frozenset({"ConnectError", "ConnectTimeout", "ClientConnectorError", "NewConnectionError"})
"""The names of the errors with which httpx, requests and aiohttp report that they made no connection."""


class Hosts:
    """The hosts that may be sent an xid: `host`, `host:port` or `*.domain`."""

    def __init__(self, entries: Iterable[str]) -> None:
        if isinstance(entries, str):
            raise TypeError("forward_to is a list of hosts")
        self._entries = [entry.lower() for entry in entries]
        for entry in self._entries:
            if not re.fullmatch(r"(?:(?:\*\.)?[\w.-]+|\[[0-9a-f:]+\])(?::\d+)?", entry):
                raise ValueError(f"{entry!r} is not host, host:port or *.domain")

    def __contains__(self, url: str) -> bool:
        parts = urlsplit(url)
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname or ""
        names = (host, f"{host}:{parts.port or (443 if parts.scheme == 'https' else 80)}")
        return any(name.endswith(one[1:]) if one[0] == "*" else name == one for one in self._entries for name in names)


_lists: dict[str, Hosts] = {}
is_forwarding: ContextVar[bool] = ContextVar("atone forwarding", default=False)
"""A covered HTTP client is sending a request, so the layers below it need no check."""


def list_hosts(source: str, entries: Iterable[str]) -> None:
    """Replaces the hosts that one function of the package was given. The lists of all apply to every HTTP client."""
    _lists[source] = Hosts(entries)


def is_listed(url: str) -> bool:
    return any(url in hosts for hosts in _lists.values())


Body = Callable[[], bytes | None]
"""Gives a request's body, or None if that cannot be read again. It is called only after a failure."""


def without_boundary(body: bytes) -> bytes:
    """A multipart body starts and ends with its boundary, which is random."""
    boundary, newline, _ = body.partition(b"\r\n")
    is_multipart = newline and boundary.startswith(b"--") and body.rstrip().endswith(boundary + b"--")
    return body.replace(boundary, b"--") if is_multipart else body


def _host_of(url: str) -> str:
    return urlsplit(url).netloc.rpartition("@")[2]


class UnlistedCall:
    """A call without the xid. A third party may be called so, but a participant's writes would survive a rollback."""

    def __init__(self, scope: Scope, url: str) -> None:
        self._scope = scope
        self._host = _host_of(url)

    def answered(self, status: int, headers: Container[str]) -> None:
        if UNJOINED_HEADER in headers:
            message = (
                f"{self._host} is a participant, but was called without the xid, so a rollback would not undo its "
                "writes; add it to forward_to, or call it within atone.detached()"
            )
            not_covered(self._scope, AtoneError(message))


class Call:
    """Until it is answered, it prevents the commit, because the service may have done half of its work."""

    def __init__(self, scope: Scope, method: str, url: str, idempotency_key: object, body: Body) -> None:
        self._scope = scope
        self._idempotency_key = idempotency_key
        self._body = body
        self._failed_content: object = None
        self._host = _host_of(url)
        self._request = (method, url)
        self._has_failed = False
        earlier = [call for call in list(scope.unanswered) if isinstance(call, Call) and call._has_failed]
        self._repeats = [call for call in earlier if call._request == self._request]
        scope.count(1)
        if method.upper() not in SAFE_METHODS:
            scope.unanswered[self] = self._host

    def answered(self, status: int, headers: Container[str]) -> None:
        scope, has_joined = self._scope, JOINED_HEADER in headers
        scope.has_conflict |= CONFLICT_HEADER in headers
        # A load balancer answers so for a service that did not.
        if not has_joined and status >= 500:
            return self.failed(None)
        scope.unanswered.pop(self, None)
        # An error may come from a load balancer, or from a handler outside the participant.
        if status >= 400:
            return
        content = self._content() if self._repeats else None
        for call in self._repeats:
            if content is not None and content == call._failed_content:
                scope.unanswered.pop(call, None)
        if not has_joined:
            message = (
                f"{self._host} did not confirm that it joined the global transaction; "
                "make it a participant, or remove it from forward_to"
            )
            not_covered(scope, AtoneError(message))

    def _content(self) -> object:
        """What a repeat must have in common with this call. None if that is unknown."""
        if self._idempotency_key is not None:
            return ("key", self._idempotency_key)
        try:
            body = self._body()
        except (OSError, ValueError):
            # Its file is closed. No call then counts as a repeat, so the commit is prevented.
            return None
        return None if body is None else without_boundary(body)

    def failed(self, error: BaseException | None) -> None:
        self._failed_content = self._content()
        self._has_failed = True
        # requests wraps the error of urllib3 twice.
        for _ in range(3):
            if error is None:
                return
            names = {kind.__name__ for kind in type(error).__mro__}
            if names & _NOT_CONNECTED or isinstance(error, ConnectionRefusedError | socket.gaierror):
                self._scope.unanswered.pop(self, None)
            wrapped = [getattr(error, "reason", None), *error.args]
            error = next((one for one in wrapped if isinstance(one, BaseException)), None)


@contextlib.contextmanager
def calling(
    method: str, url: str, headers: MutableMapping[str, Any], body: Body
) -> Iterator[Call | UnlistedCall | None]:
    """Adds the xid to a request while it is sent, if its host is listed. Report the response with `Call.answered`."""
    scope = current()
    if scope is None:
        yield None
        return
    if not is_listed(url):
        token = is_forwarding.set(True)
        try:
            yield UnlistedCall(scope, url)
        finally:
            is_forwarding.reset(token)
        return
    call = Call(scope, method, url, headers.get(IDEMPOTENCY_HEADER), body)
    token = is_forwarding.set(True)
    headers.update(dict.fromkeys(XID_HEADERS, scope.xid))
    try:
        yield call
    except BaseException as error:
        call.failed(error)
        raise
    finally:
        is_forwarding.reset(token)
        # A redirect copies the request.
        for name in XID_HEADERS:
            del headers[name]
