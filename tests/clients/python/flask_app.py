"""Flask over WSGI, with SQLAlchemy."""

import contextlib

import atone.sqlalchemy
import atone.wsgi
from flask import Flask, request
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from steps import DECISION_PORT, DIRECT_PORT, IS_POSTGRES, PROXY_PORT, Script, describe, serve
from tables import ADD, INSERT, POOL, Account, Entry
from werkzeug.exceptions import Conflict

DRIVER, QUERY = ("postgresql+psycopg", "sslmode=disable") if IS_POSTGRES else ("mysql+pymysql", "ssl_disabled=true")
engine, direct, decisions = (
    create_engine(f"{DRIVER}://app:app-password@127.0.0.1:{port}/shop?{QUERY}", **POOL)
    for port in (PROXY_PORT, DIRECT_PORT, DECISION_PORT)
)
atone.sqlalchemy.instrument(engine, decide_with=decisions)
atone.sqlalchemy.instrument(direct)
app = Flask(__name__)


def insert(engine, way, number):
    with engine.execution_options(isolation_level="READ COMMITTED" if way == "local" else "AUTOCOMMIT").begin() as one:
        one.execute(INSERT, [{"id": number}])


class FlaskScript(Script):
    def __init__(self, session):
        self.session = session
        self.paid = []
        """A session forgets the objects to which nothing else refers."""

    def load(self, number):
        return self.session.get(Account, number)

    def pay(self, account):
        self.paid.append(account)
        account.n = 1
        self.session.commit()

    def write(self, way, number):
        if way != "orm":
            return insert(engine, way, number)
        with Session(engine) as session:
            session.get(Entry, number)
            session.commit()
            session.add(Entry(id=number))
            session.commit()

    def read(self, text, _):
        with engine.begin() as connection:
            connection.exec_driver_sql(text)

    def abort(self, _, number):
        with engine.connect() as connection:
            connection.execute(INSERT, {"id": number})

    def bypass(self, way, number):
        insert(direct, way, number)

    def add(self, _, number):
        with engine.begin() as connection:
            connection.execute(ADD, {"id": number})

    def reuse(self, way, number):
        with Session(engine) as session:
            with atone.transaction("it's conformance"):
                session.get(Entry, number)
            with atone.transaction("it's conformance") if way == "block" else contextlib.nullcontext():
                session.add(Entry(id=number))
                session.commit()

    def unfinished(self, _, number):
        with engine.connect() as connection, atone.transaction():
            connection.execute(INSERT, {"id": number})

    def failure(self, text):
        return Conflict() if text == "handled" else RuntimeError("planned")


@app.post("/run")
def run():
    with Session(engine, expire_on_commit=False) as session:
        script = FlaskScript(session)
        script.run(request.json)
    response = app.make_response(("", script.status))
    response.call_on_close(script.after_response)
    return response


app.register_error_handler(Conflict, lambda _: ("", 409))
app.register_error_handler(Exception, lambda error: (describe(error), 500))
serve(atone.wsgi.ParticipantMiddleware(app))
