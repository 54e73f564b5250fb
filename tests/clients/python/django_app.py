"""Django, with two databases behind the proxy."""

import contextlib
import json
import os
import threading

import pymysql
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections, models, transaction
from django.http import Http404, HttpResponse
from django.urls import path
from steps import DIRECT_PORT, IS_POSTGRES, PROXY_PORT, Script, describe, serve

pymysql.version_info = (2, 2, 7, "final", 0)
pymysql.install_as_MySQLdb()


def database(port):
    options = {"sslmode": "disable", "server_side_binding": True, "prepare_threshold": 1}
    return {
        "ENGINE": "django.db.backends." + ("postgresql" if IS_POSTGRES else "mysql"),
        "OPTIONS": options if IS_POSTGRES else {"ssl_disabled": True},
        "HOST": "127.0.0.1",
        "PORT": port,
        "NAME": "shop",
        "USER": "app",
        "PASSWORD": "app-password",
        "CONN_MAX_AGE": None,
    }


def tenant_database():
    usual = database(PROXY_PORT)
    if IS_POSTGRES:
        return {**usual, "OPTIONS": {**usual["OPTIONS"], "options": "-c search_path=shop_tenant"}}
    return {**usual, "NAME": "shop_tenant"}


class Router(threading.local):
    """Commit hooks get `route` back, but not `lost_route`."""

    route = lost_route = None

    def db_for_write(self, model, **hints):
        return self.route or self.lost_route


router = Router()


@contextlib.contextmanager
def routed(name, alias):
    setattr(router, name, alias)
    try:
        yield
    finally:
        setattr(router, name, None)


def current_route():
    return routed("route", router.route)


RECIPE = ["request_transaction.request_transaction"] if "ONE_TRANSACTION" in os.environ else []

settings.configure(
    ATONE={"HOOK_CONTEXTS": [f"{__name__}.current_route"], "DEFER_COMMIT_HOOKS": "DEFER_HOOKS" not in os.environ},
    DATABASE_ROUTERS=[router],
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    INSTALLED_APPS=["atone.django"],
    MIDDLEWARE=["atone.django.ParticipantMiddleware", *RECIPE],
    DATABASES={
        "default": database(PROXY_PORT),
        "second": database(PROXY_PORT),
        "tenant": tenant_database(),
        "direct": database(DIRECT_PORT),
    },
)
application = get_wsgi_application()


class Entry(models.Model):
    id = models.BigIntegerField(primary_key=True)

    class Meta:
        app_label, db_table = "shop", "entry"


class Account(models.Model):
    n = models.IntegerField()

    class Meta:
        app_label, db_table = "shop", "account"


class DjangoScript(Script):
    def load(self, number):
        return Account.objects.get(id=number)

    def pay(self, account):
        account.n = 1
        account.save()

    def write(self, way, number):
        match way:
            case "orm":
                with transaction.atomic():
                    Entry.objects.filter(id=number).first()
                    with transaction.atomic():
                        Entry.objects.create(id=number)
            case "second":
                with transaction.atomic(using="second"):
                    Entry.objects.using("second").create(id=number)
            case "autocommit":
                Entry.objects.create(id=number)
            case "batch":
                with connections["default"].cursor() as cursor:
                    cursor.executemany("INSERT INTO entry (id) VALUES (%s);", [[number]])

    def read(self, text, _):
        with connections["default"].cursor() as cursor:
            cursor.execute(text)

    @contextlib.contextmanager
    def tenant(self):
        self.read("SET search_path = shop_tenant" if IS_POSTGRES else "USE shop_tenant", 0)
        try:
            yield
        finally:
            self.read("RESET search_path" if IS_POSTGRES else "USE shop", 0)

    def route(self):
        return routed("route", "tenant")

    def lost_route(self):
        return routed("lost_route", "tenant")

    def abort(self, _, number):
        with transaction.atomic():
            Entry.objects.create(id=number)
            transaction.set_rollback(True)

    def bypass(self, way, number):
        if way != "local":
            return Entry.objects.using("direct").create(id=number)
        with transaction.atomic(using="direct"):
            Entry.objects.using("direct").create(id=number)

    def add(self, _, number):
        with transaction.atomic(), connections["default"].cursor() as cursor:
            cursor.execute("UPDATE account SET n = n + 1 WHERE id = %s", [number])

    def after_commit(self, hook):
        with transaction.atomic():
            transaction.on_commit(hook)

    def failure(self, text):
        return Http404() if text == "handled" else RuntimeError("planned")


def run(request):
    script = DjangoScript()
    try:
        script.run(json.loads(request.body))
    except Http404:
        raise
    except Exception as error:
        return HttpResponse(describe(error), status=500)
    response = HttpResponse(status=script.status)
    response._resource_closers.append(script.after_response)
    return response


urlpatterns = [path("run", run)]
serve(application)
