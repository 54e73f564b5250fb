"""Settings. Only the port, the first application and the middleware are there for Atone."""

import os

ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.views"
INSTALLED_APPS = ["atone.django", "shop"]
MIDDLEWARE = ["atone.django.ParticipantMiddleware"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ.get("POSTGRES_PORT", "15432"),
        "NAME": "shop",
        "USER": "app",
        "PASSWORD": "app-password",
        "OPTIONS": {"pool": {"min_size": 4, "max_size": 4}},
    }
}
