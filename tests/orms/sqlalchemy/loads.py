"""The ways in which SQLAlchemy loads and saves objects. See ../README.md for the arguments and the steps."""

import sys

from library import Author, BankPayment, Base, Book, CardPayment, Job, Payment, Receipt, Vehicle
from sqlalchemy import create_engine, select, update
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import (
    Session,
    aliased,
    joinedload,
    selectin_polymorphic,
    selectinload,
    subqueryload,
    with_polymorphic,
)

_, family, port, user, password, schema = sys.argv[1:]
address = f"{user}:{password}@127.0.0.1:{port}"
if family == "postgres":
    options = {"options": f"-c search_path={schema}", "sslmode": "disable"}
    engine = create_engine(f"postgresql+psycopg://{address}/shop", connect_args=options)
else:
    engine = create_engine(f"{family}+pymysql://{address}/{schema}", connect_args={"ssl_disabled": True})

NOVELS = select(Book).where(Book.genre == "novel").order_by(Book.id)
ANN = select(Author).where(Author.name == "ann")
OPEN_PAYMENTS = select(Payment).where(Payment.state == "open").order_by(Payment.id)
ANY_PAYMENT = with_polymorphic(Payment, "*")
JOBS_WITH_BOOKS = select(Job).options(joinedload(Job.book, innerjoin=True))
# MariaDB cannot name the tables to lock.
ONLY_THE_JOB = {} if family == "mariadb" else {"of": Job}


def query(statement):
    return lambda session: session.scalars(statement).unique().all()


def lazily(session):
    review = session.get(Book, 201).reviews[0]
    return [review, session.get(Book, review.book_id).author]


def subclass_columns_lazily(session):
    payment = session.get(Payment, 601)
    return [payment, payment.card_note]


LOADS = {
    "load by key": lambda session: [session.get(Book, 201)],
    "load by condition": query(NOVELS),
    "load by any": query(select(Author).where(Author.books.any(Book.genre == "novel"))),
    "load from a CTE": query(select(aliased(Book, NOVELS.order_by(None).cte("novels")))),
    "load lazily": lazily,
    "load by joinedload and key": lambda session: [session.get(Book, 201, options=[joinedload(Book.author)])],
    "load by nested joinedload": query(ANN.options(joinedload(Author.books).joinedload(Book.reviews))),
    "load many-to-many by joinedload": query(NOVELS.options(joinedload(Book.labels))),
    "load by selectinload": query(ANN.options(selectinload(Author.books).selectinload(Book.labels))),
    "load by subqueryload": query(ANN.options(subqueryload(Author.books))),
    "load a subclass by key": lambda session: [session.get(CardPayment, 601)],
    "load subclass columns lazily": subclass_columns_lazily,
    "load by with_polymorphic": query(select(ANY_PAYMENT).where(ANY_PAYMENT.state == "open")),
    "load by selectin_polymorphic": query(
        OPEN_PAYMENTS.options(selectin_polymorphic(Payment, [CardPayment, BankPayment]))
    ),
    "load a concrete class by key": query(select(Vehicle).where(Vehicle.id == 701)),
    "load concrete classes by condition": query(select(Vehicle).where(Vehicle.state == "free")),
    "load a page": query(select(Book).order_by(Book.id).offset(1).limit(2)),
    "load a page with a collection": query(
        select(Author).options(joinedload(Author.books)).order_by(Author.id).limit(1)
    ),
    "load beside a lock": query(JOBS_WITH_BOOKS.where(Job.id == 501).with_for_update(**ONLY_THE_JOB)),
    "load beside SKIP LOCKED": query(
        JOBS_WITH_BOOKS.where(Job.state == "open")
        .order_by(Job.id)
        .limit(1)
        .with_for_update(skip_locked=True, **ONLY_THE_JOB)
    ),
}


def notes(value, visited):
    """Yields the notes in a value and in all objects that were loaded with it. It sends no query."""
    if id(value) in visited:
        return
    visited.add(id(value))
    if isinstance(value, str) and "note-" in value:
        yield value
    elif isinstance(value, Base | list):
        for item in vars(value).values() if isinstance(value, Base) else value:
            yield from notes(item, visited)


def text_of(loaded):
    return " ".join(sorted(set(notes(loaded, set()))))


def edited_rows(loaded):
    return [{"id": book.id, "author_id": book.author_id, "note": book.note + "!"} for book in loaded]


def attach_and_edit(session, loaded):
    session.add_all(loaded)
    for book in loaded:
        book.note += "!"


def upsert(session, loaded):
    if family == "postgres":
        insert = postgresql.insert(Book).values(edited_rows(loaded))
        session.execute(insert.on_conflict_do_update(index_elements=[Book.id], set_={"note": insert.excluded.note}))
    else:
        insert = mysql.insert(Book).values(edited_rows(loaded))
        session.execute(insert.on_duplicate_key_update(note=insert.inserted.note))


def merge(session, loaded):
    rows = edited_rows(loaded)
    session.expunge_all()
    for row in rows:
        session.merge(Book(**row))


WRITES = {
    "copy": lambda session, loaded: session.add(Receipt(id=901, note=text_of(loaded) + "!")),
    "save by flush": attach_and_edit,
    "save by bulk update": lambda session, loaded: session.execute(update(Book), edited_rows(loaded)),
    "save by upsert": upsert,
    "merge each": merge,
}


def code_of(error):
    return error.orig.sqlstate if family == "postgres" else error.orig.args[0]


def serve():
    engine.connect().close()
    print(*LOADS, *WRITES, "ready", sep="\n", flush=True)
    steps = (line.strip() for line in sys.stdin)
    loaded = []
    for step in steps:
        try:
            with Session(engine, expire_on_commit=False) as session, session.begin():
                while step != "commit":
                    if step in LOADS:
                        loaded = list(LOADS[step](session))
                    else:
                        WRITES[step](session, loaded)
                        session.flush()
                    print("ok", text_of(loaded), flush=True)
                    step = next(steps)
            print("ok", flush=True)
        except DBAPIError as error:
            print("failed", code_of(error), repr(error.orig), flush=True)


serve()
