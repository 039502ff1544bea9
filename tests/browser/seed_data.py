"""Seed the test site with users and messages.

Usage: `python -m tests.browser.seed_data SCALE`

Scale 1 creates 200,000 messages in 20,000 groups, of which 3,000 will halt, and 500 receipts that
will be dead-lettered.
"""

from __future__ import annotations

import sys

import django

django.setup()

from django.contrib.auth.models import Permission, User  # noqa: E402 - needs the setup
from django.core.management import call_command  # noqa: E402

from groupqueue import Outgoing, publish, publish_many  # noqa: E402


def populate(scale: float) -> None:
    """Create the users and publish the messages."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_superuser("root", password="root")
    support = User.objects.create_user("support", password="support", is_staff=True)
    support.user_permissions.set(Permission.objects.filter(codename="view_groupqueue"))
    # Publish the failing messages first so that workers reach them before the backlog.
    broken = range(int(3000 * scale))
    publish_many(
        Outgoing("orders.paid", {"bug": "invoice", "vat": "2027", "n": n}, group=f"order-{number}")
        for n in range(3)
        for number in broken
    )
    publish_many(
        (
            Outgoing("mail.receipt", {"to": f"customer-{number}@example.com"}, group=f"c-{number}")
            for number in range(int(500 * scale))
        ),
        queue="mail",
    )
    publish("orders.paid", {"bug": "Smith", "vat": "1"}, group="order-of-Smith")
    publish("stock.sync", {"seconds": 3600}, group="partner-7", priority=4)
    publish("stock.sync", {"seconds": 0}, group="partner-7")
    backlog = int(17_000 * scale)
    publish_many(
        Outgoing("stock.sync", {"seconds": 0.01}, group=f"shelf-{number}", priority=0)
        for _ in range(11)
        for number in range(backlog)
    )
    # Keep this group from draining before the test that uses it runs.
    publish("stock.sync", {"seconds": 0}, group="shelf-12", delay=86_400, hold=True)


if __name__ == "__main__":
    populate(float(sys.argv[1]))
