"""Notices a call to a participant by `urllib`, `urllib3` or anything else on `http.client`. It would have no xid."""

from http.client import HTTPConnection, HTTPResponse
from typing import Any

from .._calls import UnlistedCall, is_forwarding, is_listed
from .._errors import AtoneError
from .._scope import current
from .._settings import not_covered

_put_request = HTTPConnection.putrequest
_get_response = HTTPConnection.getresponse


def _host(connection: HTTPConnection) -> str:
    return f"[{connection.host}]" if ":" in connection.host else connection.host


def _url(connection: HTTPConnection) -> str:
    return f"http://{_host(connection)}:{connection.port}"


def _check_request(connection: HTTPConnection, *args: Any, **kwargs: Any) -> None:
    scope = current()
    if scope and not is_forwarding.get() and is_listed(_url(connection)):
        message = f"a call to {_host(connection)} has no xid; make it with requests, httpx or aiohttp"
        not_covered(scope, AtoneError(message))
    _put_request(connection, *args, **kwargs)


def _check_response(connection: HTTPConnection) -> HTTPResponse:
    response = _get_response(connection)
    scope = current()
    if scope and not is_forwarding.get():
        headers: Any = response.headers
        try:
            UnlistedCall(scope, _url(connection)).answered(response.status, headers)
        except BaseException:
            response.close()
            connection.close()
            raise
    return response


HTTPConnection.putrequest = _check_request  # type: ignore[assignment,method-assign]
HTTPConnection.getresponse = _check_response  # type: ignore[assignment,method-assign]
