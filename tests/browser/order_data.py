"""Seed the test site with a declined charge, and a halted one between two shipments."""

from __future__ import annotations

import django

django.setup()

from django.contrib.auth.models import User  # noqa: E402 - needs the setup
from django.core.management import call_command  # noqa: E402

from tests.browser.shop.orders import charge, ship  # noqa: E402

if __name__ == "__main__":
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_superuser("root", password="root")
    charge.enqueue(1)
    ship.enqueue(17)
    charge.enqueue(17)
    ship.enqueue(17)
    call_command("run_group_workers", "default", "--burst")
