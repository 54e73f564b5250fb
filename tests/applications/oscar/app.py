"""Serves django-oscar, and runs its users and periodic jobs. See ../README.md for the arguments."""

import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from threading import Thread

import waitress
from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles import finders
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.test import Client

USERS = 8
PRODUCTS = 3
JOBS = ["oscar_calculate_scores", "oscar_send_alerts", "clearsessions"]


def rows(model):
    return apps.get_model(model).objects


def setup():
    # Creating the tables from the models is much faster than replaying the migrations.
    settings.MIGRATION_MODULES = {app.label: None for app in apps.get_app_configs()}
    call_command("migrate", run_syncdb=True, verbosity=0)
    shutil.copy(finders.find("oscar/img/image_not_found.jpg"), settings.MEDIA_ROOT)
    rows("address.Country").create(iso_3166_1_a2="GB", printable_name="United Kingdom", is_shipping_country=True)
    books = rows("catalogue.ProductClass").create(name="Books")
    partner = rows("partner.Partner").create(name="Warehouse")
    for number in range(PRODUCTS):
        product = rows("catalogue.Product").create(title=f"Book {number}", product_class=books)
        product.stockrecords.create(partner=partner, partner_sku=number, price=10, num_in_stock=1000)
        # Concurrent first views would race to insert the product's counters and thumbnail.
        Client().get(product.get_absolute_url())
    rows("analytics.ProductRecord").update(num_views=0)


def log_in(name):
    client = Client()
    client.force_login(rows("auth.User").create_user(name, f"{name}@example.com"))
    return client.session.session_key


def main():
    mode, _, _, server_port, users_port = sys.argv[1:]
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    server = waitress.create_server(get_wsgi_application(), host="127.0.0.1", port=server_port, threads=USERS)
    from users import shop  # It needs Django to be set up.

    if mode == "direct":
        setup()
    Thread(target=server.run, daemon=True).start()
    products = list(rows("catalogue.Product").all())
    sessions = [log_in(f"{mode}{number}") for number in range(USERS)]
    with ThreadPoolExecutor(USERS) as pool:
        users = [pool.submit(shop, int(users_port), *user, products) for user in enumerate(sessions)]
        while wait(users, timeout=1).not_done:
            for job in JOBS:
                try:
                    call_command(job)
                except Exception as error:
                    print("FAILED", job, repr(error))
    for user in users:
        if error := user.exception():
            print("FAILED", repr(error))


main()
