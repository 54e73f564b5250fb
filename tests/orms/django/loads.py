"""The ways in which Django's ORM loads and saves objects. See ../README.md for the arguments and the steps."""

import sys

import django
import pymysql
from django.apps import apps
from django.conf import settings
from django.db import DatabaseError, connection, transaction
from django.db.models import Count, Exists, Model, OuterRef, Prefetch, QuerySet, Subquery
from django.db.models.functions import JSONObject

_, family, port, user, password, schema = sys.argv[1:]
pymysql.version_info = (2, 2, 7, "final", 0)
pymysql.install_as_MySQLdb()
database = {"HOST": "127.0.0.1", "PORT": port, "USER": user, "PASSWORD": password}
if family == "postgres":
    options = {"options": f"-c search_path={schema}", "sslmode": "disable"}
    database |= {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "OPTIONS": options}
else:
    database |= {"ENGINE": "django.db.backends.mysql", "NAME": schema, "OPTIONS": {"ssl_disabled": True}}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["library"])
django.setup()
model = apps.get_app_config("library").get_model
Book = model("Book")
authors = model("Author").objects
books = Book.objects
reviews = model("Review").objects
jobs = model("Job").objects
payments = model("Payment").objects
card_payments = model("CardPayment").objects

# MariaDB cannot name the tables to lock.
ONLY_THE_JOB = {} if family == "mariadb" else {"of": ["self"]}


def novels():
    return books.filter(genre="novel").order_by("id")


def with_json_relation():
    first_book = books.filter(author=OuterRef("pk")).order_by("id").values(json=JSONObject(id="id", note="note"))[:1]
    return authors.annotate(first_book=Subquery(first_book)).filter(pk=101)


def with_first_book_prefetched():
    first = Prefetch("books", books.order_by("id")[:1], to_attr="first_books")
    return authors.prefetch_related(first).filter(name="ann")


def free_vehicles():
    return model("Car").objects.filter(state="free").union(model("Bike").objects.filter(state="free"), all=True)


def claim():
    open_jobs = jobs.select_related("book__author").filter(state="open").order_by("id")
    return open_jobs.select_for_update(skip_locked=True, **ONLY_THE_JOB)[:1]


LOADS = {
    "load by key": lambda: [books.get(pk=201)],
    "load by unique key": lambda: [authors.get(name="ann")],
    "load by condition": novels,
    "load by condition on a relation": lambda: books.filter(author__name="ann").distinct(),
    "load by Exists": lambda: authors.filter(Exists(novels().filter(author=OuterRef("pk")))),
    "load with a count": lambda: authors.annotate(Count("books")).filter(books__count__gt=1),
    "load by in_bulk": lambda: books.in_bulk([201, 202]).values(),
    "load by iterator": lambda: novels().iterator(),
    "load by select_related": lambda: reviews.select_related("book__author").filter(book__genre="novel"),
    "load by prefetch_related": lambda: authors.prefetch_related("books__labels").filter(name="ann"),
    "load by sliced prefetch": with_first_book_prefetched,
    "load a JSON relation": with_json_relation,
    "load a subclass by key": lambda: [card_payments.get(pk=601)],
    "load with subclasses": lambda: payments.select_related("cardpayment", "bankpayment").filter(state="open"),
    "load a union of classes": free_vehicles,
    "load a page": lambda: books.select_related("author").order_by("id")[1:3],
    "load beside a lock": lambda: jobs.select_related("book").select_for_update(**ONLY_THE_JOB).filter(pk=501),
    "load beside SKIP LOCKED": claim,
}


def notes(value, visited):
    """Yields the notes in a value and in all objects that were loaded with it. It sends no query."""
    if id(value) in visited:
        return
    visited.add(id(value))
    if isinstance(value, str) and "note-" in value:
        yield value
    elif isinstance(value, Model):
        yield from notes(vars(value), visited)
        yield from notes(value._state.fields_cache, visited)
    elif isinstance(value, dict | list | QuerySet):
        for item in value.values() if isinstance(value, dict) else value:
            yield from notes(item, visited)


def text_of(loaded):
    return " ".join(sorted(set(notes(loaded, set()))))


def edited(loaded):
    for book in loaded:
        book.note += "!"
    return loaded


def save_each(loaded):
    for book in edited(loaded):
        book.save()


def upsert(loaded):
    target = {"unique_fields": ["id"]} if family == "postgres" else {}
    books.bulk_create(edited(loaded), update_conflicts=True, update_fields=["note"], **target)


def update_or_create(loaded):
    for book in edited(loaded):
        books.update_or_create(pk=book.pk, defaults={"note": book.note})


WRITES = {
    "copy": lambda loaded: model("Receipt").objects.create(id=901, note=text_of(loaded) + "!"),
    "save each": save_each,
    "save by bulk_update": lambda loaded: books.bulk_update(edited(loaded), ["genre", "note"]),
    "save by bulk_create": upsert,
    "merge by update_or_create": update_or_create,
}


def code_of(error):
    cause = error.__cause__
    return cause.sqlstate if family == "postgres" else cause.args[0]


def serve():
    connection.ensure_connection()
    print(*LOADS, *WRITES, "ready", sep="\n", flush=True)
    steps = (line.strip() for line in sys.stdin)
    loaded = []
    for step in steps:
        try:
            with transaction.atomic():
                while step != "commit":
                    if step in LOADS:
                        loaded = list(LOADS[step]())
                    else:
                        WRITES[step](loaded)
                    print("ok", text_of(loaded), flush=True)
                    step = next(steps)
            print("ok", flush=True)
        except DatabaseError as error:
            print("failed", code_of(error), repr(error), flush=True)


serve()
