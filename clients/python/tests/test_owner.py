import os
import re
import threading
import time

import pytest

import atone
from atone import _control, _owner, _settings

XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV"


class Proxy(_control.Database):
    """Records the options of each begin, and the announcements."""

    def __init__(self):
        self.options = []
        self.announced = []
        self.announcement_error = None
        self.closed = 0

    def call(self, function, *arguments):
        if function == "atone_create":
            self.options.append(arguments[2])
            if arguments[1].startswith("-"):
                raise ValueError(1568)
        return XID

    def connect_owner(self):
        return _owner.OwnerConnection(None, self.announce, self.close)

    def announce(self, owner):
        if self.announcement_error:
            raise self.announcement_error
        self.announced.append(owner)

    def close(self):
        self.closed += 1


@pytest.fixture
def proxy(monkeypatch):
    monkeypatch.setattr(_control, "databases", [proxy := Proxy()])
    monkeypatch.setattr(_settings, "has_ownership", True)
    monkeypatch.setattr(_owner, "_current", None)
    monkeypatch.setattr(_owner, "_has_warned", False)
    monkeypatch.setattr(_owner, "REPEAT_SECONDS", 0.01)
    monkeypatch.setattr(_owner, "REOPEN_SECONDS", 0.01)
    yield proxy
    _owner.end_if_unused()


@atone.transaction()
def block():
    pass


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_the_first_transaction_names_a_valid_owner(proxy, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "it's," * 40)
    block()
    assert proxy.options == [f"strict,owner={proxy.announced[0]}"]
    assert re.fullmatch(rf"{os.getpid()}@[its-]{{63}}:[0-9a-f]{{16}}", proxy.announced[0])


def test_no_owner_is_named_until_a_broken_connection_is_reopened(proxy):
    block()
    proxy.announcement_error = OSError()
    wait_until(lambda: proxy.closed)
    block()
    proxy.announced.clear()
    proxy.announcement_error = None
    wait_until(lambda: len(proxy.announced) > 1)
    block()
    assert proxy.options[1:] == ["strict", proxy.options[0]]


def test_a_failed_announcement_gives_one_warning_even_in_strict_mode(proxy, caplog):
    proxy.announcement_error = OSError()
    block()
    block()
    assert proxy.options == ["strict", "strict"]
    assert caplog.text.count("has no owner") == 1


def test_an_announcement_without_an_answer_does_not_hold_up_blocks(proxy, monkeypatch):
    monkeypatch.setattr(_owner, "FIRST_WAIT_SECONDS", 0.01)
    answer = threading.Event()
    proxy.announce = lambda _: answer.wait()
    block()
    answer.set()
    assert proxy.options == ["strict"]


def test_a_refused_begin_is_not_repeated_without_its_owner(proxy):
    with pytest.raises(ValueError, match="1568"), atone.transaction(timeout=-1):
        pass
    assert proxy.options == [f"strict,owner={proxy.announced[0]}"]


def test_an_owner_ends_only_without_open_transactions(proxy, monkeypatch):
    with monkeypatch.context() as patch:
        with atone.transaction():
            patch.setattr(_owner, "IDLE_SECONDS", 0)
            proxy.announced.clear()
            wait_until(lambda: len(proxy.announced) > 2)
        wait_until(lambda: proxy.closed)
    block()
    assert proxy.options[1] not in ("strict", proxy.options[0])


def test_ownership_can_be_turned_off(proxy):
    atone.configure(ownership=False)
    block()
    assert proxy.options == ["strict"]
    assert proxy.announced == []
