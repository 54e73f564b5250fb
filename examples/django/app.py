"""Serves the shop."""

import os

import waitress
from django.core.wsgi import get_wsgi_application

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
waitress.serve(get_wsgi_application(), host="127.0.0.1", port=os.environ.get("PORT", "3000"), threads=16)
