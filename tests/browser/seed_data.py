"""Seed the test site with users and messages.

Usage: `python -m tests.browser.seed_data SCALE [--wait]`

Scale 1 creates 200,000 messages in 20,000 groups, and 3,000 of those groups will halt. It also
creates 500 receipt messages that will be dead-lettered.
"""

from __future__ import annotations

import sys

import django

django.setup()

from django.contrib.auth.models import Permission, User  # noqa: E402 - needs the setup
from django.core.management import call_command  # noqa: E402

from groupqueue import Outgoing, get_queue, publish, publish_many  # noqa: E402
from groupqueue.actions import bulk  # noqa: E402
from groupqueue.core import calls  # noqa: E402
from groupqueue.core.inspection.halted_group_finder import HaltFilter  # noqa: E402
from groupqueue.core.inspection.running_calls import RunningCall, StackFrame, encode_report  # noqa: E402
from groupqueue.management.base import get_action_context  # noqa: E402
from support.servers import wait_until  # noqa: E402
from tests.browser.shop.tasks import send_welcome  # noqa: E402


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
        Outgoing("stock.sync", {"seconds": 0.2}, group=f"shelf-{number}", priority=0)
        for _ in range(11)
        for number in range(backlog)
    )
    # Keep this group from draining before the test that uses it runs.
    publish("stock.sync", {"seconds": 0}, group="shelf-12", delay=86_400, hold=True)
    for customer_id, name in enumerate(("ada", "grace", "edsger")):
        send_welcome.enqueue(customer_id, to=f"{name}@example.com")
    _fill_remaining_pages()


def _fill_remaining_pages() -> None:
    """Create data for the remaining admin pages.

    This includes outbox rows, a bulk job, an audit log entry, message history and a lost worker.
    """
    mail = get_queue("mail")
    mail.pause("newsletter")
    for address in ("ann", "ann", "bob", "eve"):  # The group has room for two of them.
        publish("mail.receipt", {"to": address}, group="newsletter", queue="mail")
    mail.pause("welcome")
    for address in ("ann", "bob"):  # The second is rejected.
        publish("mail.receipt", {"to": address}, group="welcome", queue="mail", dedup_key="one")
    context = get_action_context(get_queue(), "resume")
    bulk.submit_job(context, "resume", HaltFilter(topic="orders.refunded"))
    publish("stock.sync", {}, group="order-1000000", priority=4)
    queue = get_queue()
    fields = {"host": "worker-7c9f8d6b5-x2x4q.eu-west-1.example.com", "pid": 4242}
    stack = (
        StackFrame("/srv/shop/orders/handlers.py", 41, "charge"),
        StackFrame("/usr/lib/python3/ssl.py", 1134, "read"),
    )
    call = RunningCall(
        topic="orders.paid",
        name="orders.paid",
        groups=("order-17", "order-18"),
        group_count=2,
        messages=2,
        seconds=2700,
        stack=stack,
    )
    report = (1, encode_report([call]))
    queue.perform(
        calls.worker.heartbeat(queue.prefix, "killed", fields, retention_ms=60_000, report=report)
    )
    queue.perform(calls.worker.unregister(queue.prefix, "killed", is_lost=True))


def wait_for_failures(scale: float) -> None:
    """Wait until the failing groups have halted, and the receipts are dead letters."""
    orders, mail = get_queue(), get_queue("mail")
    # Each step has its own deadline, because the large site takes minutes on a busy machine.
    for count in reversed(range(int(3000 * scale), -1, -300)):
        wait_until(lambda count=count: orders.snapshot(limit=1).halted > count, "the halts")
    wait_until(lambda: orders.snapshot(limit=1).dead_letters, "the failed task")
    wait_until(lambda: mail.snapshot(limit=1).dead_letters == int(500 * scale), "the dead letters")


if __name__ == "__main__":
    (wait_for_failures if "--wait" in sys.argv else populate)(float(sys.argv[1]))
