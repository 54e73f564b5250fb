"""A customer's way through the shop."""

import json
from contextlib import closing
from http.client import HTTPConnection
from itertools import count
from urllib.parse import urlencode

from django.db import Error, connection
from store import HAS_ROLLBACKS, PLANNED_FAILURE, RETRY, is_undone_read

PURCHASES = 4
ATTEMPTS = 10
ADDRESS = {"first_name": "A", "last_name": "B", "line1": "1 High Street", "line4": "London", "postcode": "N1 9GU"}


def commit_error(body):
    """The gateway's response does not say why a commit has failed. The error of a repeated commit does."""
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT atone_commit(%s)", [json.loads(body)["xid"]])
    except Error as error:
        return error
    return None


def shop(port, number, session, products):
    requests = count(number)

    def send(path, form=None, redirect=None):
        for _ in range(ATTEMPTS):
            headers = {"Cookie": f"sessionid={session}", "Content-Type": "application/x-www-form-urlencoded"}
            if HAS_ROLLBACKS and next(requests) % 10 == 0:
                headers["Fail"] = "yes"
            with closing(HTTPConnection("127.0.0.1", port, timeout=90)) as http:
                http.request("POST" if form else "GET", path, form and urlencode(form), headers)
                response = http.getresponse()
                body = response.read()
            if response.status >= 500:
                # Go on, so that the books can still be checked.
                print("FAILED", path, response.status)
            elif response.status == 409 and is_undone_read(commit_error(body)):
                print("EXPECTED", path, body)
            elif response.status not in (PLANNED_FAILURE, RETRY):
                break
        answer = (response.status, response.getheader("Location"))
        assert answer == (302 if redirect else 200, redirect), (path, answer, body[:300])

    for purchase in range(PURCHASES):
        product = products[(number + purchase) % len(products)]
        send(product.get_absolute_url())
        send(f"/basket/add/{product.pk}/", {"quantity": 2}, "/basket/")
        send("/checkout/shipping-address/", ADDRESS, "/checkout/shipping-method/")
        send("/checkout/shipping-method/", redirect="/checkout/payment-method/")
        send("/checkout/preview/", {"action": "place_order"}, "/checkout/thank-you/")
