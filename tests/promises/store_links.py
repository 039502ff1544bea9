"""Print what commit f5100a06 stores about links, generated groups, errors and eviction.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. The stored
tracebacks contain file paths, so put the checkout and its virtual environment in /tmp:

    cp ../groupqueue/tests/promises/catalogue.py tests/promises/
    PYTHONPATH=. python ../groupqueue/tests/promises/store_links.py > release-f5100a06.json
"""

from __future__ import annotations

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
from django.db import transaction

from groupqueue import Settlement, get_queue, handler
from groupqueue.core import calls
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import dumped
from tests.promises.store_recovery import claim

EVICTED_AGE_SECONDS = 2


def store_finished_tasks() -> dict[str, str]:
    """End tasks of the queue "tasks" in several ways, and return their ids by state."""
    from groupqueue.tasks import cancel
    from groupqueue.testing import run_until_empty
    from tests.promises import catalogue
    from tests.tasks import shop

    queue = get_queue("tasks")
    charge = shop.charge.using(queue_name="tasks")
    evicted = charge.enqueue(1)
    shortened = catalogue.fail_at_length.using(queue_name="tasks").enqueue()
    run_until_empty("tasks", advance_parked=True, raise_errors=False)

    cutoff_ms = time.time_ns() // 10**6
    time.sleep(EVICTED_AGE_SECONDS)
    evict = calls.eviction.drop_results(queue.prefix, [evicted.id], cutoff_ms, is_eviction=True)
    assert queue.perform(evict) == 1

    # This task is asked to stop, but fails instead.
    ended = charge.enqueue(2)
    lease = claim("tasks", "order:2")
    assert not cancel(ended)
    get_transport("tasks").settle(Settlement.retry(lease, 0))
    return {"shortened": shortened.id, "ended": ended.id}


def store_coalesced_tasks() -> dict[str, str]:
    """Create links and a window in the durable queue, and return the tasks' ids by state.

    The worker is lost after it has coalesced the calls. No relay has applied the journal.
    """
    from groupqueue.outbox.relay import TableRelay
    from groupqueue.worker.dispatch.planner import Planner
    from tests.promises import catalogue
    from tests.tasks import shop
    from tests.worker.local_worker import LocalWorker

    # Without a checkpoint token in Redis, the tests' database would look like a copy.
    TableRelay("default", "default", "relay", get_transport()).poll()
    results = {
        "superseded": catalogue.reindex.enqueue(7),
        "survivor": catalogue.reindex.enqueue(7),
        "in a window": catalogue.summarize.enqueue(),
    }
    worker = LocalWorker(concurrency=2)
    client = worker.create_client()
    client.finish_fetch(client.start_fetch(2, 2))
    planner = Planner(worker.table, use_windows=True)
    client.run(planner.plan(client.extender))
    [call] = planner.take_ready()
    [survivor] = call.deliveries
    assert survivor.id == results["survivor"].id
    get_transport().renew([survivor.lease], 60)  # The lease has expired when the data is restored.

    charge_once = shop.charge.using(dedup_key="payment-3")
    results["original"] = charge_once.enqueue(3)
    ids = {state: result.id for state, result in results.items()}
    with transaction.atomic():  # Until the commit, a duplicate's result has an id of its own.
        ids["duplicate"] = charge_once.enqueue(3).id
    assert ids["duplicate"] != ids["original"]
    return ids


def store_limited_tasks() -> None:
    """Enqueue three calls of each task with `concurrency` in "jobs", and fill the tasks' slots."""
    from tests.promises import catalogue

    for task in (catalogue.export, catalogue.resize):
        for number in (1, 2, 3):
            task.using(queue_name="jobs").enqueue(number)
    reply = get_transport("jobs").fetch("lost-worker", [], 6, visibility=60)
    assert len(reply.leases) == 3


def store_unloaded_schedule() -> None:
    """Let a check find a schedule that no worker has loaded."""
    from groupqueue.actions.problems.reading import read_evidence

    handler("promises.periodic", queue="jobs", every="5m")(lambda delivery: None)
    queue = get_queue("jobs")
    assert read_evidence(queue.partial(), queue.snapshot()).unloaded_since


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={
            "default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True},
            "tasks": {"CONNECTION": url},
            "jobs": {"CONNECTION": url},
        },
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    tasks = store_finished_tasks() | store_coalesced_tasks()
    store_limited_tasks()
    store_unloaded_schedule()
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
