"""Print the inbox records, lost worker and unfinished bulk job stored by commit 1a460bf0.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release, so it uses
that release's internal functions and test helpers:

    PYTHONPATH=. python ../groupqueue/tests/promises/store_records.py > migration-0002.json
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from unittest import mock

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from groupqueue import (
    BulkJob,
    Delivery,
    JSONCodec,
    LetterFilter,
    Settlement,
    get_queue,
    handler,
    publish,
)
from groupqueue.core import calls
from groupqueue.core.operations import bulk_runner
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import HOUR, dumped
from tests.promises.store_rows import publish_numbers


def store_inbox() -> None:
    """Simulate a worker that commits its transactions but crashes before acknowledging messages."""
    from tests.outbox.lease_helpers import claim, work

    @handler("promises.once", once=True)
    def handle(delivery: Delivery) -> None: ...

    # The second message overwrites the group's fence row, so only a record identifies the first.
    publish_numbers("dead", 1, 2)
    dead = claim()
    assert work(dead) == "ack"
    get_transport().settle(Settlement.dead(dead.lease, "poison"))
    later = claim()
    assert work(later) == "ack"
    get_transport().ack(later.lease)
    publish_numbers("single", 1, 2)
    assert work(claim()) == "ack"
    publish_numbers("batch", 1, 2, 3, 4)
    assert work(claim(batch=3)) == "ack"
    publish_numbers("wide", 1, 2, 3, width=2)
    assert work(claim()) == "ack"


def store_job() -> None:
    """Simulate a worker that drops three dead letters, and dies before logging that."""
    queue, transport = get_queue("jobs"), get_transport("jobs")
    prefix = queue.shards.prefix(0)
    fields: dict[str, str | int] = {"host": "old", "pid": 7, "state": "running"}
    transport.perform(calls.heartbeat(prefix, "lost-worker", fields, kept_ms=HOUR * 1000))
    for group in "abc":
        publish("promises.dropped", None, group=group, queue="jobs")
        [lease] = transport.turn("lost-worker", [], 1, visibility=HOUR).leases
        transport.settle(Settlement.dead(lease, "rejected", "Reject: never"))
    job = BulkJob(kind="drop", wanted=LetterFilter(), per_second=10, who="ada", why="obsolete")
    flow = bulk_runner.run_job(
        queue.shards,
        JSONCodec(),
        queue.submit(job),
        "lost-worker",
        should_hand_over=lambda: True,
    )
    with mock.patch.object(bulk_runner._JobRunner, "log_changes", return_value=()):
        queue.run(flow)
    transport.perform(calls.depart(prefix, "lost-worker", is_lost=True))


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
        GROUPQUEUE={"default": {"CONNECTION": url, "OUTBOX": True}, "jobs": {"CONNECTION": url}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    store_inbox()
    store_job()
    models = apps.get_app_config("groupqueue_outbox").get_models()
    rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
    with redis.Redis.from_url(url) as client:
        document = dumped(client) | {"rows": rows}
    json.dump(document, sys.stdout, indent=1, default=lambda value: value.decode("latin-1"))
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url)
        finally:
            server.stop()
