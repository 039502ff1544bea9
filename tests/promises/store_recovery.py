"""Print what commit 10a58a04 stores about crashes, lost data and finished messages.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release, so it uses
that release's internal functions:

    PYTHONPATH=. python ../groupqueue/tests/promises/store_recovery.py > release-10a58a04.json
"""

from __future__ import annotations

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

from groupqueue import Action, Settlement, get_queue, handler
from groupqueue.core import calls
from groupqueue.core.inspection.running_calls import RunningCall, StackFrame, encode_report
from groupqueue.core.messages import Lease
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import HOUR, dumped
from tests.promises.store_rows import publish_numbers

HISTORY = {"count": 100, "age": "3650d"}
TIMEOUT_ERROR = "HandlerTimeout: 'promises.once' in group 'timed-out' timed out after 5 s"


def store_restore(client: redis.Redis) -> None:
    """Create kept rows, lose their messages, and interrupt the restoring of the last group."""
    from groupqueue.outbox.durable.restoring import Restorer
    from groupqueue.outbox.durable.rows import KeptRows
    from groupqueue.outbox.relay import TableRelay

    queue, transport = get_queue(), get_transport()
    publish_numbers("redriven", 1)
    transport.settle(Settlement.dead(claim("default", "redriven"), "rejected", "Reject: never"))
    queue.redrive()
    transport.settle(Settlement.dead(claim("default", "redriven"), "max_attempts", "OSError: no"))
    publish_numbers("keyed", 1, dedup_key="payment-1", dedup_window=48 * HOUR)
    publish_numbers("wide", 1, 2, width=2, priority=4)
    publish_numbers("partial", 1, 2, 3, 4, 5)
    TableRelay("default", "default", "relay", transport).poll()
    evidence = beat("default", "survivor", evidence=calls.worker.FIRST_EVIDENCE).evidence

    client.flushdb()

    assert beat("default", "survivor", evidence=evidence).data_lost_ms
    restorer = Restorer(KeptRows("default", "default"))
    restorer.restore_now(["redriven"], transport.perform)
    with mock.patch("groupqueue.outbox.queries.get_page_size", return_value=2):
        flow = restorer.restore(["partial"])
        call = next(flow)
        while not queue.peek("partial").depth:
            call = flow.send(transport.perform(call))
    assert queue.peek("partial").depth == 2


def store_history() -> None:
    """Finish two messages, and log an operator's action."""
    from groupqueue.testing import run_until_empty

    handler("promises.once", queue="workers")(lambda delivery: None)
    publish_numbers("finished", 1, 2, queue="workers")
    run_until_empty("workers")
    action = Action(action="purge", target="finished", count=2, user="ada", reason="obsolete")
    get_queue("workers").log_action(action)


def store_settlements() -> None:
    """Create one group for each kind of settlement that keeps state of its own."""
    settle = get_transport("workers").settle
    for group in ("outage", "snoozed", "unhandled"):
        publish_numbers(group, 1, queue="workers")
    outage, snoozed, unhandled = (claim("workers", g) for g in ("outage", "snoozed", "unhandled"))
    settle(Settlement.retry(outage, 3 * HOUR, "OSError: busy", is_outage=True))
    settle(Settlement.snooze(snoozed, 3 * HOUR))
    settle(Settlement.unhandled(unhandled, 3 * HOUR, "promises.once"))


def store_crashes() -> None:
    """Simulate a worker with a long call, and one that dies with evidence against two messages."""
    transport, prefix = get_transport("workers"), get_queue("workers").prefix
    for group, stage, error in (("crashed", "call", ""), ("timed-out", "timeout", TIMEOUT_ERROR)):
        publish_numbers(group, 1, queue="workers")
        lease = claim("workers", group)
        blame = calls.worker.blame(prefix, lease.key, lease.token, lease.id, stage, error=error)
        assert transport.perform(blame).is_held
    call = RunningCall(
        topic="promises.once",
        name="promises.once",
        groups=("crashed", "timed-out"),
        group_count=3,
        messages=4,
        seconds=75.5,
        stack=(StackFrame("shop/handlers.py", 17, "charge"),),
    )
    beat("workers", "busy-worker", report=(2, encode_report([call])))
    beat("workers", "lost-worker")
    report = (1, encode_report([call], is_final=True))
    transport.perform(calls.worker.depart(prefix, "lost-worker", is_lost=True, report=report))


def claim(queue: str, group: str) -> Lease:
    """Claim a group with a lease that has expired when the data is restored."""
    [lease] = get_transport(queue).fetch("lost-worker", [], 1, visibility=60).leases
    assert lease.group == group
    return lease


def beat(queue: str, worker: str, **options: Any) -> calls.worker.Heartbeat:
    fields: dict[str, str | int] = {"host": "old", "pid": 7, "state": "running"}
    prefix = get_queue(queue).prefix
    call = calls.worker.heartbeat(prefix, worker, fields, kept_ms=HOUR * 1000, **options)
    return get_transport(queue).perform(call)


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={
            "default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True},
            "workers": {"CONNECTION": url, "HISTORY": HISTORY},
        },
    )
    django.setup()
    call_command("migrate", verbosity=0)
    with redis.Redis.from_url(url) as client:
        store_restore(client)
        store_history()
        store_settlements()
        store_crashes()
        models = apps.get_app_config("groupqueue_outbox").get_models()
        rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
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
