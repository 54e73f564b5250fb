"""What the synchronous services share."""

import contextlib
import contextvars
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import atone
import atone.requests
import httpx
import plain_drivers
import requests
import waitress

PORT, PROXY_PORT, DIRECT_PORT = (int(os.environ[name]) for name in ("PORT", "PROXY_PORT", "DIRECT_PORT"))
DECISION_PORT = int(os.environ["DECISION_PORT"])
IS_POSTGRES = os.environ["FAMILY"] == "postgres"
KINDS = {atone.RolledBack: "rolled_back", atone.OutcomeUnknown: "unknown", atone.NotAtone: "not_atone"}

atone.requests.instrument(["127.0.0.1"])
atone.configure(max_concurrency=int(os.environ["MAX_CONCURRENCY"]))
if os.environ.get("ATONE_STRICT") == "0":
    atone.configure(strict=False)
if os.environ.get("OWNERSHIP") == "0":
    atone.configure(ownership=False)
clients = {"requests": requests, "httpx": httpx.Client(follow_redirects=True)}
workers = ThreadPoolExecutor(2)


def key_header(number):
    return {"Idempotency-Key": str(number)} if number else {}


def describe(error):
    return f"{KINDS.get(type(error), 'other')} {error!r} {error.__cause__!r}"


class Script:
    """A subclass has the steps that use the database."""

    status = 200
    account = None

    def run(self, steps):
        for step in steps:
            self.step(**step)

    def step(self, op, text, number, steps):
        match op:
            case "write" | "read" | "abort" | "bypass" | "add" | "reuse" | "unfinished":
                getattr(self, op)(text, number)
            case "load":
                self.account = self.load(number)
            case "pay":
                self.pay(self.account or self.load(number))
            case "uncovered":
                plain_drivers.insert(text, number)
            case "transaction" if number:
                atone.transaction("conformance", retries=number)(self.run)(steps)
            case "transaction":
                with atone.transaction("it's conformance", timeout=600 if text == "long" else 30):
                    self.run(steps)
            case "after_commit":
                self.after_commit(lambda: self.run(steps))
            case "after_response":
                self.after_response = lambda: self.run(steps)
            case "tenant" | "route" | "lost_route":
                with getattr(self, op)():
                    self.run(steps)
            case "rejoin":
                xid = atone.current()
                with atone.detached(), atone.join(xid):
                    self.run(steps)
            case "detached":
                with atone.detached():
                    self.run(steps)
            case "on_commit":
                atone.on_commit(lambda: self.run(steps))
            case "carried":
                workers.submit(atone.carry(self.run), steps).result()
            case "submitted":
                workers.submit(self.run, steps).result()
            case "later":
                threading.Timer(0.3, contextvars.copy_context().run, [self.run, steps]).start()
            case "try":
                with contextlib.suppress(Exception):
                    self.run(steps)
            case "call":
                client, url = text.split()
                clients[client].post(url, json=steps, headers=key_header(number), timeout=60).raise_for_status()
            case "sleep":
                print(f"sleeping for {number} ms", flush=True)
                time.sleep(number / 1000)
            case "status":
                self.status = number
            case _:
                raise self.failure(text)

    def after_response(self):
        pass

    def failure(self, text):
        return RuntimeError("planned")


def serve(app):
    waitress.serve(app, host="127.0.0.1", port=PORT, threads=24)
