"""Print what commit bed942f6 stores about endings, cancellations, origins and repeated forms.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. Copy it and
`accounts.py` there first. The stored tracebacks contain file paths, so put the checkout and its
virtual environment in /tmp:

    PYTHONPATH=. python tests/promises/store_endings.py > release-bed942f6.json

With Django 6.1 or later, the pickle wouldn't name `restore_task`.
"""

from __future__ import annotations

import json
import pickle
import sys
import tempfile
from pathlib import Path

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from groupqueue import get_queue
from groupqueue.exceptions import TaskCancelled
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import dumped
from tests.promises.store_recovery import HISTORY

FORM = {"group": "order:1", "nonce": "7"}


def store_endings(client: redis.Redis) -> dict[str, str]:
    """End `once` calls in the inbox, and bring them back as a failover would. Return their ids."""
    from groupqueue.outbox.relay import TableRelay
    from groupqueue.testing import run_until_empty
    from tests.promises import accounts

    names = {"declined": "a", "cancelled": "b", "committed": "c"}
    ids = {}
    for state, account in names.items():
        ids[f"superseded by {state}"] = accounts.debit.enqueue(account).id
        ids[state] = accounts.debit.enqueue(account).id
    get_queue().pause("paused")
    # This stores the shard's first mirror token, which is listed after zeros.
    TableRelay("default", "default", "relay", get_transport()).poll()
    replica = {key: (max(0, client.pttl(key)), client.dump(key)) for key in client.scan_iter()}

    accounts.errors += [LookupError("No funds."), TaskCancelled()]
    run_until_empty(raise_errors=False)

    client.flushdb()
    for key, (ttl_ms, value) in replica.items():
        client.restore(key, ttl_ms, value)
    return ids


def store_cancellations() -> dict[str, str]:
    """Ask two tasks of the queue "workers" to stop, and return their ids by state."""
    from groupqueue.tasks import cancel
    from groupqueue.testing import run_until_empty
    from tests.tasks import shop

    def cancel_and_fail() -> None:
        cancel(failed)
        raise ValueError("Stopped halfway.")

    charge = shop.charge.using(queue_name="workers")
    failed = charge.enqueue(1)
    shop.charge_hooks.append(cancel_and_fail)
    run_until_empty("workers", raise_errors=False)

    interrupted = charge.enqueue(2)  # Its worker dies, so only the cancellation records its start.
    get_transport("workers").fetch("lost-worker", [], 1, visibility=60)
    assert not cancel(interrupted)
    return {"failed": failed.id, "interrupted": interrupted.id}


def store_origin() -> None:
    """Leave a dead letter in the queue "jobs" whose error was raised in the standard library."""
    from groupqueue.testing import run_until_empty
    from tests.promises import accounts

    accounts.parse_statement.using(queue_name="jobs").enqueue("{")
    run_until_empty("jobs", raise_errors=False)


def is_form_repeated() -> bool:
    """Record the submission of a form in the queue "tasks"."""
    from groupqueue.actions.base import ActionContext
    from groupqueue.actions.requests import is_repeated

    context = ActionContext(queue=get_queue("tasks"), name="publish", user="ada", source="admin")
    return is_repeated(context, FORM)


def pickle_task() -> bytes:
    from tests.promises import accounts

    pickled = pickle.dumps(accounts.debit.using(priority=5), protocol=4)
    assert b"restore_task" in pickled
    return pickled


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
    with redis.Redis.from_url(url) as client:
        tasks = store_endings(client) | store_cancellations()
        store_origin()
        assert not is_form_repeated()
        models = apps.get_app_config("groupqueue_outbox").get_models()
        rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
        document = dumped(client) | {"rows": rows, "tasks": tasks, "pickle": pickle_task()}
    json.dump(document, sys.stdout, indent=1, default=lambda value: value.decode("latin-1"))
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url)
        finally:
            server.stop()
