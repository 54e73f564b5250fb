"""The manual's recipe for one local transaction around each request."""

import atone
from django.db import transaction


def request_transaction(get_response):
    def middleware(request):
        if not atone.is_active():
            return get_response(request)
        with transaction.atomic():
            start = transaction.savepoint()
            response = get_response(request)
            # Django has turned any exception into a response.
            if response.status_code >= 400:
                transaction.set_rollback(True)
            else:
                transaction.savepoint_commit(start)
        return response

    return middleware
