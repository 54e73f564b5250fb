"""Notices a call to a listed host by `urllib`, `urllib3` or anything else on `http.client`. It would have no xid."""

from http.client import HTTPConnection
from typing import Any

from .._calls import is_forwarding, is_listed
from .._errors import AtoneError
from .._scope import current
from .._settings import not_covered

_put_request = HTTPConnection.putrequest


def _check(connection: HTTPConnection, *args: Any, **kwargs: Any) -> None:
    scope = current()
    if scope and not is_forwarding.get():
        host = f"[{connection.host}]" if ":" in connection.host else connection.host
        if is_listed(f"http://{host}:{connection.port}"):
            not_covered(scope, AtoneError(f"a call to {host} has no xid; make it with requests, httpx or aiohttp"))
    _put_request(connection, *args, **kwargs)


HTTPConnection.putrequest = _check  # type: ignore[assignment,method-assign]
