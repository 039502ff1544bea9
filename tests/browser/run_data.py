"""Seed the test site with a task that hangs and a delayed task."""

from __future__ import annotations

import datetime

import django

django.setup()

from django.contrib.auth.models import User  # noqa: E402 - needs the setup
from django.core.management import call_command  # noqa: E402
from django.utils import timezone  # noqa: E402

from tests.browser.shop.tasks import export_orders, send_welcome  # noqa: E402

if __name__ == "__main__":
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_superuser("root", password="root")
    export_orders.enqueue(7)
    tomorrow = timezone.now() + datetime.timedelta(days=1)
    send_welcome.using(run_after=tomorrow).enqueue(1, "ada@example.com")
