import concurrent.futures

import django
from asgiref.local import Local
from django.conf import settings
from django.utils import timezone, translation

from atone.django._commit_hooks import _Hook

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}, TIME_ZONE="UTC")
django.setup()


def test_a_hook_on_another_thread_gets_back_the_state_of_its_local_commit():
    request = Local()
    request.customer = "acme"
    seen = []

    def record():
        customer = getattr(request, "customer", None)
        seen.append((timezone.get_current_timezone_name(), translation.get_language(), customer))

    with timezone.override("Asia/Shanghai"), translation.override("de"):
        hook = _Hook("default", record, robust=False)
    with concurrent.futures.ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(hook).result()
        other_thread.submit(record).result()
    assert seen == [("Asia/Shanghai", "de", "acme"), ("UTC", "en-us", None)]
