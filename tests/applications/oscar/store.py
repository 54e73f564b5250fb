"""Oscar's URLs, and the test's middleware."""

import time

from django.apps import apps
from django.db import Error, connection
from django.http import HttpResponse
from django.urls import include, path

PAYMENT_SECONDS = 0.7
PLANNED_FAILURE = 418
STOCK_DEADLOCK = 423

urlpatterns = [path("i18n/", include("django.conf.urls.i18n")), path("", include(apps.get_app_config("oscar").urls[0]))]


def is_stock_deadlock(sql, error):
    """On MySQL, two orders share-lock a stock record through their lines' foreign key, and then both update it."""
    return error.args[0] == 1213 and "deadlock" in str(error).lower() and "UPDATE `partner_stockrecord`" in sql


def report_errors(view):
    """Reports a request's first SQL error, even if Oscar catches it."""

    def handle(request):
        errors = []

        def watch(execute, sql, *rest):
            try:
                return execute(sql, *rest)
            except Error as error:
                errors.append((sql, error))
                raise

        with connection.execute_wrapper(watch):
            response = view(request)
        if errors and is_stock_deadlock(*errors[0]):
            print("EXPECTED", errors[0])
            return HttpResponse(status=STOCK_DEADLOCK)
        if errors:
            print("FAILED", request.path, errors[0])
        return response

    return handle


def pay_or_fail(view):
    """Stands for the calls to other services, during which a request holds its global locks."""

    def handle(request):
        fails = "Fail" in request.headers
        if fails and "Atone-Xid" not in request.headers:
            return HttpResponse(status=PLANNED_FAILURE)
        response = view(request)
        if response.get("Location") == "/checkout/thank-you/":
            time.sleep(PAYMENT_SECONDS)
        return HttpResponse(status=PLANNED_FAILURE) if fails and response.status_code < 400 else response

    return handle
