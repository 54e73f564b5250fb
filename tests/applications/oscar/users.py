"""A customer's way through the shop."""

from contextlib import closing
from http.client import HTTPConnection
from itertools import count
from urllib.parse import urlencode

from store import PLANNED_FAILURE, STOCK_DEADLOCK

PURCHASES = 4
ATTEMPTS = 10
ADDRESS = {"first_name": "A", "last_name": "B", "line1": "1 High Street", "line4": "London", "postcode": "N1 9GU"}


def shop(port, number, session, products):
    requests = count(number)

    def send(path, form=None, redirect=None):
        for _ in range(ATTEMPTS):
            headers = {"Cookie": f"sessionid={session}", "Content-Type": "application/x-www-form-urlencoded"}
            if next(requests) % 10 == 0:
                headers["Fail"] = "yes"
            with closing(HTTPConnection("127.0.0.1", port, timeout=90)) as http:
                http.request("POST" if form else "GET", path, form and urlencode(form), headers)
                response = http.getresponse()
                body = response.read()
            if response.status >= 500:
                # Go on, so that the books can still be checked.
                print("FAILED", path, response.status)
            elif response.status not in (PLANNED_FAILURE, STOCK_DEADLOCK):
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
