"""Print the outbox rows, inbox rows, task results and Redis keys stored by commit ce9bbe3.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release, so it uses
the old names of internal functions and test helpers:

    PYTHONPATH=. python ../groupqueue/tests/promises/store_rows.py > migration-0001.json
"""

from __future__ import annotations

import datetime
import json
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

from groupqueue import Delivery, get_queue, handler, publish
from groupqueue.core.calls import Settlement
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import HOUR, dumped


def store_tasks() -> dict[str, str]:
    """Create one task in each state and return the task ids."""
    from groupqueue.testing import run_until_empty
    from tests.tasks import shop

    results = {
        "successful": shop.charge.using(queue_name="tasks").enqueue(17, cents=250),
        "failed": shop.fail.using(queue_name="tasks").enqueue(),
    }
    # A real traceback would record this machine's paths.
    with mock.patch("traceback.format_exception", lambda error: [repr(error)]):
        run_until_empty("tasks", raise_errors=False, advance_parked=True)
        results["retried"] = shop.come_back.using(queue_name="tasks").enqueue(1)
        run_until_empty("tasks", raise_errors=False)
    later = timezone.now() + datetime.timedelta(hours=3)
    results["deferred"] = shop.note.using(queue_name="tasks", run_after=later).enqueue("later")
    results["ready"] = shop.charge.using(queue_name="tasks").enqueue(18)
    return {state: result.id for state, result in results.items()}


def store_inbox() -> None:
    """Simulate a worker that commits its transactions but crashes before acknowledging messages."""
    from tests.outbox.test_once import claim, work

    @handler("promises.once", once=True)
    def handle(delivery: Delivery) -> None: ...

    publish_numbers("dead", 1)
    dead = claim()
    assert work(dead) == "ack"
    get_transport().settle(Settlement.dead(dead.lease, "poison"))
    publish_numbers("single", 1, 2)
    assert work(claim()) == "ack"
    publish_numbers("batch", 1, 2, 3, 4)
    assert work(claim(batch=3)) == "ack"
    publish_numbers("wide", 1, 2, 3, width=2)
    assert work(claim()) == "ack"


def store_outbox() -> None:
    """Create outbox rows in three states: rejected, sent but not deleted, and unsent."""
    publish_numbers("rejected", 1, 2, dedup_key="conflict", dedup_window=HOUR)
    with mock.patch("groupqueue.outbox.rows.delete"):
        publish_numbers("sent", 1)
    with mock.patch("groupqueue.outbox.sending.Sender.send_committed", return_value={}):
        publish_numbers("sent", 2)
        publish_numbers("unsent", 1, 2, 3, priority=4, headers={"tenant": "münchen"})
        publish_numbers("delayed", 1, delay=HOUR)
        publish_numbers("delayed", 2, delay=3 * HOUR)
        publish_numbers("expiring", 1, expires_in=HOUR)
        publish_numbers("expiring", 2, expires_in=48 * HOUR)
        publish_numbers("duplicate", 1, 1, dedup_key="same", dedup_window=48 * HOUR)
    assert get_queue().peek("unsent").depth == 0


def publish_numbers(group: str, *numbers: int, **options: Any) -> None:
    """Publish each number in a separate transaction."""
    for number in numbers:
        with transaction.atomic():
            publish("promises.once", number, group=group, **options)


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        INSTALLED_APPS=[
            "django.contrib.contenttypes",
            "django.contrib.auth",
            "groupqueue",
            "groupqueue.outbox",
        ],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={"default": {"CONNECTION": url, "OUTBOX": True}, "tasks": {"CONNECTION": url}},
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    tasks = store_tasks()
    store_inbox()
    store_outbox()
    models = apps.get_app_config("groupqueue_outbox").get_models()
    rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
    with redis.Redis.from_url(url) as client:
        document = dumped(client) | {"tasks": tasks, "rows": rows}
    json.dump(document, sys.stdout, indent=1, default=lambda value: value.decode("latin-1"))
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url)
        finally:
            server.stop()
