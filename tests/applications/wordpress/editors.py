"""An editor's work, through WordPress's REST API."""

import json
import time
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection
from itertools import count

WORKFLOWS = 3
PLANNED_FAILURE = 418


def request(port, method, path, body=None, headers=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=180)) as http:
        http.request(method, path, body, headers or {})
        response = http.getresponse()
        return response.status, response.read()


def edit(mode, port, site, editor):
    requests = count(editor)
    login = b64encode(site["logins"][editor].encode()).decode()
    headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}

    def send(method, resource, **fields):
        """A request that fails on purpose writes "doomed" in place of "kept"."""
        path = f"/wp-json/wp/v2/{resource}"
        body = json.dumps(fields)
        if mode == "atone" and next(requests) % 10 == 0:
            status, answer = request(port, method, path, body.replace("kept", "doomed"), {**headers, "Fail": "yes"})
            assert status == PLANNED_FAILURE, (method, path, status, answer[:300])
        status, answer = request(port, method, path, body, headers)
        assert status in (200, 201), (method, path, status, answer[:300])
        return json.loads(answer)

    def terms(number):
        categories = site["categories"]
        tags = site["tags"]
        return {
            "categories": [categories[number % len(categories)]],
            "tags": [tags[number % len(tags)], tags[(number + 1) % len(tags)]],
        }

    for workflow in range(WORKFLOWS):
        number = workflow * len(site["logins"]) + editor
        name = f"{mode} {number} kept"
        tomorrow = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time() + 24 * 3600))
        post = send("POST", "posts", title=f"Post {name}", content="kept", status="publish", **terms(number))["id"]
        send("POST", f"posts/{post}", content="edited kept", **terms(number + 1))
        send("POST", "comments", post=1, content=f"Comment {name}")
        categories = terms(number + 2)["categories"]
        send("POST", "posts", title=f"Later {name}", status="future", date_gmt=tomorrow, categories=categories)
        send("DELETE", f"posts/{post}", force=number % 2 == 1)
