"""The settings of Oscar's installation guide. Only the last application and the first middleware are Atone's."""

import os
import sys

import oscar
import pymysql
from oscar.defaults import *  # noqa: F403

pymysql.version_info = (2, 2, 7, "final", 0)
pymysql.install_as_MySQLdb()

SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["127.0.0.1", "testserver"]
SITE_ID = 1
ROOT_URLCONF = "store"
STATIC_URL = "/static/"
MEDIA_ROOT = os.getcwd()
INSTALLED_APPS = [*oscar.INSTALLED_APPS, "sorl.thumbnail", "atone.django"]
EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
HAYSTACK_CONNECTIONS = {"default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}}
MIDDLEWARE = [
    "atone.django.ParticipantMiddleware",
    "store.report_errors",
    "store.pay_or_fail",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "oscar.apps.basket.middleware.BasketMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "oscar.apps.search.context_processors.search_form",
                "oscar.apps.checkout.context_processors.checkout",
                "oscar.core.context_processors.metadata",
            ]
        },
    }
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends." + ("postgresql" if sys.argv[2] == "postgres" else "mysql"),
        "HOST": "127.0.0.1",
        "PORT": sys.argv[3],
        "NAME": "shop",
        "USER": "app",
        "PASSWORD": "app-password",
        "ATOMIC_REQUESTS": True,
        "CONN_MAX_AGE": None,
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler", "level": "ERROR"}},
    "root": {"handlers": ["console"]},
}
