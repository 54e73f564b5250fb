"""Work that could leave a block's transaction is covered, or the block fails."""

import importlib
import multiprocessing.pool
import sys
import threading
import urllib.request
import wsgiref.simple_server
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import pytest
from sqlalchemy import StaticPool, create_engine, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from test_atone import XID, database  # noqa: F401

import atone
import atone.wsgi
from atone import _calls, _session, _settings

pytestmark = pytest.mark.usefixtures("database")


def current_xid(_):
    return atone.current()


@pytest.mark.parametrize(
    "kind", [ThreadPoolExecutor, ProcessPoolExecutor, multiprocessing.pool.ThreadPool, multiprocessing.pool.Pool]
)
def test_a_task_gets_the_transaction_of_its_submitter(kind):
    with atone.transaction():
        # Its worker starts in the block.
        pool = kind(1)
        assert list(pool.map(current_xid, [0])) == [XID]
        with atone.detached():
            assert list(pool.map(current_xid, [0])) == [None]
    with pool:
        assert list(pool.map(current_xid, [0])) == [None]


def test_urllib_may_read_from_an_unlisted_participant_but_not_write(monkeypatch):
    def application(_, respond):
        respond("200 OK", [])
        return []

    monkeypatch.setattr(_calls, "_lists", {})
    with wsgiref.simple_server.make_server("127.0.0.1", 0, atone.wsgi.ParticipantMiddleware(application)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        with atone.transaction():
            urllib.request.urlopen(url).close()
        with pytest.raises(atone.AtoneError, match="forward_to"), atone.transaction():
            urllib.request.urlopen(url, b"")
        server.shutdown()


def test_a_write_by_plain_mysqlclient_is_refused(tmp_path, monkeypatch):
    # The real driver would need a compiler and MySQL's headers.
    (tmp_path / "MySQLdb").mkdir()
    (tmp_path / "MySQLdb/connections.py").write_text("class Connection:\n    def query(self, query): pass")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(atone.AtoneError, match="plain mysqlclient"), atone.transaction():
        connection = importlib.import_module("MySQLdb.connections").Connection()
        connection.query(b"SELECT 1")
        connection.query(b"DELETE FROM entry")
    for name in ("MySQLdb", "MySQLdb.connections"):
        del sys.modules[name]


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str]


class Shop:
    """SQLite stands in for the proxy. The first attempt of `run` meets a conflict, and its writes are undone."""

    def __init__(self):
        self._engine = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
        self.attempts = 0
        Base.metadata.create_all(self._engine)
        self._reset()

    def _reset(self):
        with self._engine.begin() as connection:
            connection.execute(text("DELETE FROM orders"))
            connection.execute(text("INSERT INTO orders VALUES (1, 'open')"))

    def session(self):
        return Session(self._engine, expire_on_commit=False)

    def states(self):
        with self._engine.connect() as connection:
            return list(connection.scalars(text("SELECT state FROM orders ORDER BY id")))

    def run(self, work):
        @atone.transaction(retries=1)
        def block():
            self.attempts += 1
            work()
            if self.attempts == 1:
                self._reset()
                _session.Session().failed(ValueError(1205))
                raise TimeoutError

        block()


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.setattr(_settings, "is_strict", False)
    return Shop()


def test_a_retry_sends_a_committed_change_and_a_new_object_again(shop):
    with shop.session() as session:
        kept = []

        def work():
            kept.extend([session.get(Order, 1), Order(id=2, state="new")])
            kept[-2].state = "paid"
            session.add(kept[-1])
            session.commit()

        shop.run(work)
    assert shop.states() == ["paid", "new"]


@pytest.mark.parametrize("is_new", [True, False])
def test_an_object_whose_write_was_undone_is_refused(shop, is_new):
    with shop.session() as session:
        order = Order(id=2, state="new") if is_new else session.get(Order, 1)

    def work():
        with shop.session() as session:
            session.add(order)
            order.state = "paid"
            session.commit()

    with pytest.raises(atone.AtoneError, match="create or load it inside the block"):
        shop.run(work)


def test_no_retry_follows_the_loss_of_earlier_changes(shop):
    with shop.session() as session:
        order = session.get(Order, 1)
        order.state = "paid"
        with pytest.raises(TimeoutError):
            shop.run(session.commit)
    assert shop.attempts == 1


def test_no_retry_meets_the_undone_values_of_another_thread(shop):
    with shop.session() as session, ThreadPoolExecutor(1) as pool:
        kept = []

        def work():
            kept.append(session.get(Order, 1))
            kept[-1].state = "paid"
            session.commit()

        with pytest.raises(TimeoutError):
            shop.run(lambda: pool.submit(work).result())
    assert shop.attempts == 1
