"""Oscar's URLs, and the test's middleware."""

import sys
import time

from django.apps import apps
from django.core.signals import got_request_exception
from django.db import Error, connection
from django.dispatch import receiver
from django.http import HttpResponse
from django.urls import include, path

PAYMENT_SECONDS = 0.7
PLANNED_FAILURE = 418
RETRY = 423
HAS_ROLLBACKS = sys.argv[1] == "atone"

urlpatterns = [path("i18n/", include("django.conf.urls.i18n")), path("", include(apps.get_app_config("oscar").urls[0]))]


def is_stock_deadlock(sql, error):
    """On MySQL, two orders share-lock a stock record through their lines' foreign key, and then both update it."""
    return error.args[0] == 1213 and "deadlock" in str(error).lower() and "UPDATE `partner_stockrecord`" in sql


def is_undone_read(error):
    """The request has read a stock record of another request, which has then failed."""
    return HAS_ROLLBACKS and "saw a change of global transaction" in str(error)


@receiver(got_request_exception)
def note_uncaught_error(request, **_):
    """A failed COMMIT passes no execute wrapper."""
    request.errors.append(("", sys.exc_info()[1]))


def report_errors(view):
    """Reports a request's first SQL error, even if Oscar catches it."""

    def handle(request):
        errors = request.errors = []

        def watch(execute, sql, *rest):
            try:
                return execute(sql, *rest)
            except Error as error:
                errors.append((sql, error))
                raise

        with connection.execute_wrapper(watch):
            response = view(request)
        if errors and (is_stock_deadlock(*errors[0]) or is_undone_read(errors[0][1])):
            print("EXPECTED", errors[0])
            return HttpResponse(status=RETRY)
        if errors:
            print("FAILED", request.path, errors[0])
        return response

    return handle


def pay_or_fail(view):
    """Stands for the calls to other services, during which a request holds its global locks."""

    def handle(request):
        fails = "Fail" in request.headers
        response = view(request)
        if response.get("Location") == "/checkout/thank-you/":
            time.sleep(PAYMENT_SECONDS)
        return HttpResponse(status=PLANNED_FAILURE) if fails and response.status_code < 400 else response

    return handle
