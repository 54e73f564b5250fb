import asyncio
import http.client
import importlib
import pathlib

import aiohttp
import httpx
import pytest
import requests

import atone
from atone import _calls, _control, _session, _settings, _sql

XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV"
STATEMENTS = (pathlib.Path(__file__).parents[2] / "statements.tsv").read_text().splitlines()[1:]


class Recorder(_control.Database):
    def __init__(self):
        self.calls, self.commit_errors = [], []

    def call(self, function, *arguments):
        self.calls.append(function.removeprefix("atone_"))
        if function == "atone_commit" and self.commit_errors:
            raise self.commit_errors.pop()
        return "rolled_back" if function == "atone_rollback" else XID

    def connect_owner(self):
        raise NotImplementedError


@pytest.fixture
def database(monkeypatch):
    monkeypatch.setattr(_control, "databases", [recorder := Recorder()])
    monkeypatch.setattr(_control, "REPEAT_PAUSE_SECONDS", 0)
    monkeypatch.setattr(_settings, "has_ownership", False)
    return recorder


@pytest.mark.parametrize("line", STATEMENTS)
def test_statements_are_classified_and_tagged(line):
    kind, text, tagged = line.replace("\\n@", "\n/*atone_xid='X'*/").replace("\\n", "\n").split("\t")
    assert (_sql.kind_of(text).name.lower(), _sql.tagged(text, "X")) == (kind, tagged)


def test_a_local_transaction_joins_once_and_again_after_an_error(database):
    session = _session.Session()
    with atone.transaction():
        assert [session.prepare(text, False, database.call) for text in ("SET a = 1", "A", "B")] == [
            "SET a = 1",
            "A",
            "B",
        ]
        session.failed(ValueError())
        session.prepare("C", False, database.call)
        session.end(undone=False)
        assert XID in session.prepare("D", True, database.call)
    assert session.prepare("E", True, database.call) == "E"
    assert database.calls == ["create", "join_local", "join_local", "commit"]


def test_only_a_conflict_is_retried(database):
    errors = [ValueError(1062), ValueError(1213)]

    @atone.transaction(retries=5)
    def work():
        _session.Session().failed(errors[-1])
        raise errors.pop()

    with pytest.raises(ValueError, match="1062"):
        work()
    assert database.calls == ["create", "rollback"] * 2


@pytest.mark.parametrize("code", [1213, "40001"])
def test_a_commit_that_fails_for_an_undone_read_is_retried(database, code):
    error = ValueError(code)
    error.sqlstate = code
    database.commit_errors = [error]
    atone.transaction(retries=1)(lambda: None)()
    assert database.calls == ["create", "commit", "rollback", "create", "commit"]


def test_a_commit_is_repeated_until_it_has_an_answer(database):
    database.commit_errors = [ValueError(1792), ValueError(1105), OSError()]
    with pytest.raises(atone.RolledBack), atone.transaction():
        atone.on_commit(lambda: database.calls.append("action"))
    assert database.calls == ["create", "commit", "commit", "commit", "rollback"]


def test_a_cancelled_task_rolls_back(database):
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(asyncio.wait_for(atone.transaction()(asyncio.sleep)(60), 0.5))
    assert database.calls == ["create", "rollback"]


def test_a_with_block_cannot_be_retried(database):
    with pytest.raises(TypeError), atone.transaction(retries=1):
        pass
    assert database.calls == []


def test_only_listed_hosts_get_the_xid(database):
    hosts = _calls.Hosts(["stock", "pay:443", "*.svc", "[::1]:8080"])
    listed = ["http://STOCK:81", "https://pay", "http://a.b.svc", "http://[::1]:8080"]
    others = ["http://pay", "http://stock.example", "http://xsvc", "http://stock@other"]
    assert [url for url in listed + others if url in hosts] == listed
    with pytest.raises(ValueError):
        _calls.Hosts(["http://stock"])


def test_a_function_that_returns_a_coroutine_is_refused(database):
    with pytest.raises(TypeError, match="coroutine"):
        atone.transaction()(lambda: asyncio.sleep(0))()
    assert database.calls == ["create", "rollback"]


def test_a_transaction_waits_for_its_turn_but_not_beyond_its_timeout(database, monkeypatch):
    monkeypatch.setattr(_settings, "turns", None)
    atone.configure(max_concurrency=1)
    with atone.transaction(), atone.detached(), pytest.raises(atone.AtoneError, match="turn"):
        atone.transaction(timeout=0.01)(lambda: None)()
    atone.transaction()(lambda: None)()
    assert database.calls == ["create", "commit"] * 2


def test_the_switch_for_test_suites_needs_no_proxy(database, monkeypatch):
    monkeypatch.setattr(_settings, "is_testing", True)
    with atone.transaction():
        atone.on_commit(lambda: database.calls.append("action"))
    assert database.calls == ["action"]


def unknown_function(_function):
    raise ValueError(1305)


def test_a_write_to_an_unregistered_plain_database_fails_by_default(database):
    session, sent = _session.Session(), []
    with pytest.raises(atone.RolledBack), atone.transaction(), pytest.raises(atone.NotAtone, match="detached"):
        session.prepare("DELETE FROM t", False, unknown_function, sent.append)
    assert database.calls == ["create", "rollback"]


def test_such_a_write_only_warns_without_strict_mode(database, monkeypatch, caplog):
    # This restores the setting after the test.
    monkeypatch.setattr(_settings, "is_strict", _settings.is_strict)
    atone.configure(strict=False)
    session, sent = _session.Session(), []
    with atone.transaction():
        assert session.prepare("DELETE FROM t", False, unknown_function, sent.append) == "DELETE FROM t"
    assert [text.split()[0] for text in sent] == ["SAVEPOINT", "ROLLBACK", "RELEASE"]
    assert "does not lead to the Atone proxy" in caplog.text
    assert database.calls == ["create", "commit"]


def test_a_call_by_urllib_fails_by_default(database, monkeypatch):
    monkeypatch.setattr(_calls, "_lists", {"test": _calls.Hosts(["127.0.0.1"])})
    with pytest.raises(atone.AtoneError, match="has no xid"), atone.transaction():
        http.client.HTTPConnection("127.0.0.1", 9).putrequest("POST", "/")


def test_a_call_without_an_acknowledgement_fails_by_default(database, monkeypatch):
    monkeypatch.setattr(_calls, "_lists", {"test": _calls.Hosts(["stock"])})
    with (
        pytest.raises(atone.RolledBack),
        atone.transaction(),
        pytest.raises(atone.AtoneError, match="make it a participant"),
        _calls.calling("POST", "http://stock", {}, lambda: b"") as call,
    ):
        call.answered(200, {})
    assert database.calls == ["create", "rollback"]


def test_the_read_functions_are_those_of_all_packages():
    assert set((pathlib.Path(__file__).parents[2] / "read-functions.txt").read_text().split()) == _sql.READ_FUNCTIONS


def by_requests(data):
    return _hooks("requests")._body(requests.Request("POST", "http://stock", files={"file": data}).prepare())


def by_httpx(data):
    return _hooks("httpx")._body(httpx.Request("POST", "http://stock", files={"file": data}))


def by_aiohttp(data):
    form = aiohttp.FormData()
    form.add_field("file", data, filename="file")
    return _hooks("aiohttp")._body(form())


def _hooks(library):
    return importlib.import_module(f"atone._hooks.{library}")


@pytest.mark.parametrize("upload", [by_requests, by_httpx, by_aiohttp])
def test_uploads_are_compared_without_their_boundary(upload):
    first, same, other = (_calls.without_boundary(upload(data)) for data in (b"a", b"a", b"b"))
    assert first == same != other


def test_a_participant_that_cannot_roll_back_raises(monkeypatch):
    monkeypatch.setattr(_control, "databases", [])
    with pytest.raises(atone.AtoneError, match="cannot roll back"), atone.join(XID):
        atone.forward()
        raise KeyError
