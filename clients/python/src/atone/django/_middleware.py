"""Joins the transaction of a request's header."""

from collections.abc import Callable
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, HttpResponseBadRequest

from .._control import complete
from .._participant import Participant, unjoined_headers
from .._scope import entered, record_exception


class ParticipantMiddleware:
    """Use it only for callers that you trust, and never at a public edge."""

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        if not apps.is_installed("atone.django"):
            raise ImproperlyConfigured('add "atone.django" to INSTALLED_APPS')
        self._get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        response = self._respond(request)
        return response if self._is_async else complete(response)

    async def _respond(self, request: HttpRequest) -> Any:
        xid = request.META.get("HTTP_ATONE_XID", request.META.get("HTTP_TX_XID"))
        try:
            participant = None if xid is None else Participant(xid, is_async=self._is_async)
        except ValueError as malformed:
            return HttpResponseBadRequest(str(malformed), content_type="text/plain")
        with entered(participant.scope if participant else None):
            response = await self._get_response(request) if self._is_async else self._get_response(request)
        if participant:
            await participant.before_response(response.status_code)
            await participant.end()
        for name, value in participant.headers() if participant else unjoined_headers(request.method or ""):
            response[name] = value
        return response

    def process_exception(self, request: HttpRequest, exception: Exception) -> None:
        """Django turns some exceptions, such as Http404, into a status below 500."""
        record_exception()
