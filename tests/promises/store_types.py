"""Print what commit 405f494b stores about typed arguments, superseded calls and past failures.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. It also needs
Django 6.1, the first version that pickles a task's options:

    cp ../groupqueue/tests/promises/ledger.py tests/promises/
    PYTHONPATH=. python ../groupqueue/tests/promises/store_types.py > release-405f494b.json
"""

from __future__ import annotations

import json
import pickle
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from groupqueue import get_queue
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import dumped

DEDUP_WINDOW_DAYS = 7


def store_failures() -> dict[str, str]:
    """Leave a streak, superseded ids and an expiry, and return the tasks' ids by state."""
    from groupqueue.testing import run_until_empty
    from tests.promises import ledger

    queue = get_queue()
    ledger.failures.append(ValueError("unbalanced"))
    superseded = ledger.balance.enqueue()
    run_until_empty(raise_errors=False)
    survivor = ledger.balance.enqueue()
    queue.retry("balance")
    # The survivor fails before the inbox has recorded the id that it superseded.
    with mock.patch("groupqueue.worker.execution.inbox.read_inbox", side_effect=ValueError):
        run_until_empty(raise_errors=False)

    ledger.failures.append(ValueError("unreachable"))
    ledger.notify.using(queue_name="jobs", group="notice").enqueue()
    run_until_empty("jobs", raise_errors=False)
    time.sleep(2)
    get_queue("jobs").retry("notice")
    run_until_empty("jobs")
    return {"superseded": superseded.id, "survivor": survivor.id}


def store_cancellation() -> dict[str, str]:
    """Cancel a task of the queue "tasks", whose dedup key lasts longer than its result."""
    from groupqueue.tasks import cancel
    from tests.tasks import shop

    cancelled = shop.charge.using(queue_name="tasks", dedup_key="payment-1").enqueue(1)
    assert cancel(cancelled)
    return {"cancelled": cancelled.id}


def store_typed_call() -> tuple[dict[str, str], bytes]:
    """Enqueue a call with every type. Return its id, and its pickled result, which had a lambda."""
    from tests.promises import ledger

    book = ledger.book.using(dedup_key=lambda *args, **kwargs: "booking")
    result = book.enqueue(*ledger.TYPED_ARGS, **ledger.TYPED_KWARGS)
    pickled = pickle.dumps(result, protocol=4)
    assert b"missing_rule" in pickled
    return {"typed": result.id}, pickled


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        SECRET_KEY="insecure-test-key",
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={
            "default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True},
            "tasks": {"CONNECTION": url, "DEDUP_WINDOW": f"{DEDUP_WINDOW_DAYS}d"},
            "jobs": {"CONNECTION": url},
        },
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    from groupqueue.outbox.relay import TableRelay
    from groupqueue.worker import known_tasks

    # Without a checkpoint token in Redis, the tests' database would look like a copy.
    TableRelay("default", "default", "relay", get_transport()).poll()
    tasks = store_failures() | store_cancellation()
    typed, pickled = store_typed_call()
    models = apps.get_app_config("groupqueue_outbox").get_models()
    rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
    with redis.Redis.from_url(url) as client:
        document = dumped(client) | {"rows": rows, "tasks": tasks | typed, "pickle": pickled}
    document["digests"] = known_tasks.encode_own()
    json.dump(document, sys.stdout, indent=1, default=lambda value: value.decode("latin-1"))
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url)
        finally:
            server.stop()
