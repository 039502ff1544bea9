"""Print what commit fad6cfcc stores about outcomes, kinds of error and operators' actions.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. The stored
tracebacks contain file paths, so put the checkout and its virtual environment in /tmp:

    PYTHONPATH=. python ../groupqueue/tests/promises/store_outcomes.py > release-fad6cfcc.json
"""

from __future__ import annotations

import enum
import io
import json
import sys
import tempfile
import time
from pathlib import Path

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from groupqueue import BulkJob, DeadLetterFilter, JSONCodec, Settlement, get_queue
from groupqueue.core import calls
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import dumped
from tests.promises.store_recovery import HISTORY, claim
from tests.promises.store_rows import publish_numbers


class Source(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it isn't formatted as its value
    SHOP = "shop"


def store_outcomes() -> dict[str, str]:
    """End tasks of the queue "workers" in several ways, and return their ids by state."""
    from groupqueue.tasks import cancel, raise_if_cancelled
    from groupqueue.testing import run_until_empty
    from tests.tasks import shop

    queue = get_queue("workers")
    charge = shop.charge.using(queue_name="workers")
    results = {"declined": shop.reserve.using(queue_name="workers").enqueue(1)}
    results["stopped"] = charge.enqueue(1)
    shop.charge_hooks += [lambda: cancel(results["stopped"]), raise_if_cancelled]
    results["cancelled"] = charge.enqueue(2)
    run_command("cancel", results["cancelled"].id, "--queue=workers")
    run_until_empty("workers")

    # The workers of these two tasks die after the request to stop. One has stored its success.
    for order, state in ((3, "interrupted"), (4, "succeeded")):
        results[state] = charge.enqueue(order)
    leases = get_transport("workers").fetch("lost-worker", [], 2, visibility=60).leases
    assert not cancel(results["interrupted"])
    assert not cancel(results["succeeded"])
    value = JSONCodec().encode("django.tasks", "paid", None)
    success = calls.tasks.record_task(
        queue.prefix, leases[1], "SUCCESSFUL", value, retention_ms=86_400_000, unrecorded="start"
    )
    queue.perform(success)
    return {state: result.id for state, result in results.items()}


def store_failures() -> dict[str, str]:
    """Leave an edited head and two jobs in the queue "jobs", and return the head's id."""
    from groupqueue.testing import run_until_empty
    from tests.tasks import shop

    queue = get_queue("jobs")
    for value in (0, None):  # These raise ZeroDivisionError and TypeError.
        shop.step.using(queue_name="jobs").enqueue(value)
    run_until_empty("jobs", raise_errors=False)
    for error in ("no order 17", "no customer 17"):  # These have no origin.
        publish_numbers("untraced", 1, queue="jobs")
        get_transport("jobs").settle(Settlement.dead(claim("jobs", "untraced"), "rejected", error))
    origin = next(item.origin for item in queue.dead_letters().letters if "Zero" in item.error)
    queue.submit(BulkJob(kind="drop", filter=DeadLetterFilter(origin=origin)))
    queue.submit(BulkJob(kind="drop", filter=DeadLetterFilter(error_kind="no order #")))

    edited = shop.charge.using(queue_name="jobs").enqueue(5)
    get_transport("jobs").settle(Settlement.halt(claim("jobs", "order:5"), "max_attempts", "no"))
    run_command("edit", "order:5", "--queue=jobs", "--set", "args.0=6")
    return {"edited": edited.id}


def store_names() -> None:
    """Enqueue calls in the queue "tasks" whose groups are named after a member of an enum."""
    from tests.promises import catalogue
    from tests.tasks import shop

    shop.charge.using(queue_name="tasks").enqueue(Source.SHOP)
    catalogue.reindex.using(queue_name="tasks").enqueue({Source.SHOP: 1})


def store_removed_controls() -> None:
    """Mirror two paused groups and topics of a durable queue, and then resume one of each."""
    from groupqueue.outbox.relay import TableRelay

    queue = get_queue()
    for name in ("paused", "resumed"):
        queue.pause(name)
        queue.pause_topic(f"promises.{name}")
    TableRelay("default", "default", "relay", get_transport()).poll()
    time.sleep(0.01)  # A removal only counts if it is later than the mirror.
    queue.resume("resumed")
    queue.resume_topic("promises.resumed")


def run_command(*arguments: str) -> None:
    call_command("group_queues", *arguments, "--yes", stdout=io.StringIO())


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        SECRET_KEY="insecure-test-key",
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={
            "default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True},
            "tasks": {"CONNECTION": url},
            "jobs": {"CONNECTION": url},
            "workers": {"CONNECTION": url, "HISTORY": HISTORY},
        },
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    tasks = store_outcomes() | store_failures()
    store_names()
    store_removed_controls()
    models = apps.get_app_config("groupqueue_outbox").get_models()
    rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
    with redis.Redis.from_url(url) as client:
        document = dumped(client) | {"rows": rows, "tasks": tasks}
    json.dump(document, sys.stdout, indent=1, default=lambda value: value.decode("latin-1"))
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url)
        finally:
            server.stop()
