"""Print what commit f01d80dd stores about tasks, their progress and their cancellation.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release:

    PYTHONPATH=. python ../groupqueue/tests/promises/store_tasks.py > release-f01d80dd.json
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from groupqueue import BulkJob, HaltFilter, get_queue
from groupqueue.core import calls
from support.servers import start_server
from tests.promises.store import dumped
from tests.promises.store_recovery import HISTORY, claim
from tests.promises.store_rows import publish_numbers


def store_tasks() -> dict[str, str]:
    """Create a task in each state, and return their ids by state."""
    from groupqueue.tasks import cancel
    from groupqueue.testing import run_until_empty
    from tests.tasks import shop

    results = {
        "reported": shop.export.enqueue("/"),
        "halted": shop.fail.enqueue(),
    }
    run_until_empty(advance_parked=True, raise_errors=False)
    results["asked"] = shop.charge.enqueue(1)
    claim("default", "order:1")
    assert not cancel(results["asked"])
    results["waiting"] = shop.charge.enqueue(2)  # Its row stays pending, although it was sent.
    shop.note.using(queue_name="workers").enqueue("starts the history")
    run_until_empty("workers")
    results["cancelled"] = shop.charge.using(queue_name="workers").enqueue(3)
    assert cancel(results["cancelled"])
    results["in a job"] = shop.charge.using(queue_name="jobs").enqueue(4)
    get_queue("jobs").submit(
        BulkJob(kind="cancel", filter=HaltFilter(topic=shop.charge.module_path))
    )
    return {state: result.id for state, result in results.items()}


def store_worker_state() -> None:
    """Store a list of tasks, a count of interruptions, and the end of a pause during failures."""
    queue = get_queue("workers")
    queue.perform(calls.worker.share_tasks(queue.prefix, "0123456789abcdef"))
    publish_numbers("interrupted", 1, queue="workers")
    lease = claim("workers", "interrupted")
    queue.perform(
        calls.worker.blame(
            queue.prefix, lease.key, lease.token, lease.id, ending="stopping", interruptions=3
        )
    )
    get_queue().stop("maintenance")
    get_queue().start()


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={
            "default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True},
            "jobs": {"CONNECTION": url},
            "workers": {"CONNECTION": url, "HISTORY": HISTORY},
        },
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    tasks = store_tasks()
    store_worker_state()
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
