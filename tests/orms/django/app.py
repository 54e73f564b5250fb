"""Ordinary operations of Django's ORM. See ../README.md for the arguments."""

import sys
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import django
import pymysql
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction
from django.db.models import Count, F, OuterRef, Subquery

mode, family, port, user, password, *xid = sys.argv[1:]
pymysql.version_info = (2, 2, 7, "final", 0)
pymysql.install_as_MySQLdb()
database = {"NAME": "shop", "HOST": "127.0.0.1", "PORT": port, "USER": user, "PASSWORD": password}
engine = "postgresql" if family == "postgres" else "mysql"
settings.configure(
    DATABASES={"default": {"ENGINE": f"django.db.backends.{engine}", **database}}, INSTALLED_APPS=["shop"]
)
settings.DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
django.setup()
Author, Tag, Post, Review, Comment, Token = map(
    apps.get_app_config("shop").get_model, ["Author", "Tag", "Post", "Review", "Comment", "Token"]
)
authors, tags, posts, comments = Author.objects, Tag.objects, Post.objects, Comment.objects
NOON = datetime(2026, 1, 1, 12, 0, 0, 700, UTC)


def setup():
    call_command("migrate", run_syncdb=True, verbosity=0)
    labels = [tags.create(name=name) for name in "abc"]
    for name in ["ann", "bob", "cy", "dee"]:
        author = authors.create(name=name)
        for number in range(2):
            post = posts.create(author=author, editor_id=1, title=f"{name} {number}", price=number + 1)
            post.tags.add(*labels[:2])
            comments.create(post=post, text="first")


def save():
    post = posts.get(pk=1)
    post.title, post.extra = "säved", {"paid": 12.5, "list": [1, None]}
    post.save()


def nested_rollback():
    with transaction.atomic():
        authors.create(id=20, name="outer")
        try:
            with transaction.atomic():
                authors.filter(pk=20).update(karma=9)
                authors.create(id=21, name="ann")
        except IntegrityError:
            return authors.get(pk=20).karma


def bulk_update():
    changed = list(posts.filter(pk__lte=3).order_by("pk"))
    for post in changed:
        post.price += Decimal("0.25")
    return posts.bulk_update(changed, ["price"])


def bulk_upsert():
    target = {"unique_fields": ["name"]} if family == "postgres" else {}
    rows = [Author(name="ann", karma=7), Author(name="fay", karma=8)]
    return len(authors.bulk_create(rows, update_conflicts=True, update_fields=["karma"], **target))


def locked(query):
    with transaction.atomic():
        return list(query)


def count_comments():
    counts = comments.filter(post__author=OuterRef("pk")).values("post__author").annotate(n=Count("*")).values("n")
    return authors.filter(pk__lte=2).update(karma=Subquery(counts))


OPERATIONS = {
    "create": lambda: authors.create(name="eve").pk,
    "save": save,
    "save a new row with its key": lambda: Tag(pk=50, name="fifty").save(),
    "get_or_create": lambda: tags.get_or_create(name="d")[1],
    "update_or_create": lambda: authors.update_or_create(name="bob", defaults={"karma": 3})[1],
    "update with F": lambda: posts.filter(price__gt=1).update(price=F("price") * 2),
    "update across a relation": lambda: posts.filter(author__name="bob").update(title="by bob"),
    "update from a subquery": count_comments,
    "bulk_create": lambda: len(comments.bulk_create([Comment(post_id=2, text=text) for text in "xyz"])),
    "bulk_create ignoring conflicts": lambda: len(tags.bulk_create([Tag(name=n) for n in "ae"], ignore_conflicts=True)),
    "bulk_create updating conflicts": bulk_upsert,
    "bulk_update": bulk_update,
    "many-to-many add": lambda: posts.get(pk=1).tags.add(1, 3),
    "many-to-many remove": lambda: posts.get(pk=2).tags.remove(1),
    "many-to-many set": lambda: posts.get(pk=3).tags.set([2, 3]),
    "many-to-many clear": lambda: posts.get(pk=4).tags.clear(),
    "inherited create": lambda: Review.objects.create(author_id=2, title="review", stars=4).pk,
    "inherited update": lambda: Review.objects.update(title="renamed", stars=5),
    "UUID key": lambda: Token.objects.create(id=UUID(int=7), expires=NOON).pk,
    "date arithmetic": lambda: Token.objects.update(expires=F("expires") + timedelta(hours=1, minutes=30)),
    "nested atomic": nested_rollback,
    "select_for_update": lambda: len(locked(posts.select_for_update().select_related("author").filter(pk=1))),
    "select_for_update of values": lambda: locked(posts.select_for_update().order_by("id").values_list("id")[:2]),
    "skip_locked": lambda: len(locked(comments.select_for_update(skip_locked=True).order_by("id")[:2])),
    "delete across a relation": lambda: comments.filter(post__author__name="cy").delete()[0],
    "cascading delete": lambda: authors.get(name="ann").delete()[0],
}

if mode == "setup":
    setup()
else:
    if xid:
        connection.cursor().execute("SELECT atone_join(%s)", xid)
    for name, operation in OPERATIONS.items():
        try:
            print(f"ok {name}: {operation()}")
        except Exception as error:
            print(f"FAILED {name}: {error!r}")
