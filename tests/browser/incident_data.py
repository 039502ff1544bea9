"""Seed a site that has no workers with many problems at once.

Usage: `python -m tests.browser.incident_data`
"""

from __future__ import annotations

import time

import django

django.setup()

from django.contrib.auth.models import User  # noqa: E402 - needs the setup
from django.core.management import call_command  # noqa: E402

from groupqueue import Outgoing, get_queue, publish_many  # noqa: E402
from groupqueue.core import calls  # noqa: E402
from groupqueue.core.calls import Settlement  # noqa: E402
from groupqueue.core.inspection.snapshot import encode_running  # noqa: E402
from groupqueue.core.topic_statistics import TopicStats  # noqa: E402
from groupqueue.transport.connections import get_transport  # noqa: E402

HOUR_MS = 3_600_000


def populate() -> None:
    """Create 20,000 messages, 500 halted groups, 265 dead letters and nine other problems."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_superuser("root", password="root")
    queue, transport = get_queue(), get_transport("default")
    client, prefix, now_ms = transport.client, queue.prefix, int(time.time() * 1000)
    publish_many(
        Outgoing("orders.paid", {"order": n}, group=f"order-{n % 2000}", priority=n % 5)
        for n in range(20_000)
    )
    for count, settle in (
        (250, lambda lease: Settlement.halt(lease, "max_attempts", "ValueError: no VAT rate")),
        (250, lambda lease: Settlement.halt(lease, "max_attempts", "KeyError: 'currency'")),
        (265, lambda lease: Settlement.dead(lease, "max_attempts", "TimeoutError: no reply")),
        (40, lambda lease: Settlement.unhandled(lease, 3600, "orders.refunded")),
    ):
        leases = transport.fetch("busy", [], count, visibility=300).leases
        transport.fetch("busy", [settle(lease) for lease in leases], 0, visibility=300)
    client.zincrby(f"{prefix}:ready:0", -HOUR_MS, client.zrange(f"{prefix}:ready:0", 0, 0)[0])
    running = encode_running([("stock.sync", "partner-7", 2700)])
    for worker in ("busy", "frozen", "killed"):
        queue.perform(
            calls.worker.heartbeat(prefix, worker, {"running": running}, retention_ms=HOUR_MS)
        )
    queue.perform(calls.worker.unregister(prefix, "killed", is_lost=True, evidence="5 0 9 5"))
    client.zadd(f"{prefix}:workers", {"busy": now_ms + HOUR_MS, "frozen": now_ms - 30_000})
    client.set(f"{prefix}:fence", (now_ms + HOUR_MS) * 1000)
    queue.set_rate("100/s")
    queue.stop("database upgrade")
    stats = TopicStats({"handled": 12_000, "failed": 130, 52: 12_000})
    topics = [(f"shop.tasks.send_order_confirmation_{number}", stats) for number in range(60)]
    queue.perform(calls.worker.report_metrics(prefix, topics))
    for age in range(1, 60):
        counts = {"published": 20_000 if age == 30 else 300, "acked": 250 + age * 37 % 90}
        client.hset(f"{prefix}:stats:{now_ms // 60_000 - age}", mapping=counts | {"retried": age})


if __name__ == "__main__":
    populate()
