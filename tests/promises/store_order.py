"""Print what commit 8995a7f8 stores about the order of dead letters, merges and cancellations.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. Copy it there
first:

    PYTHONPATH=. python tests/promises/store_order.py > release-8995a7f8.json
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import django
import redis
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

from groupqueue import DeadLetterFilter, get_queue, publish
from support.servers import start_server
from tests.promises.store import dumped


def store_redrives() -> None:
    """Dead-letter the messages 1 to 4 of the group "steps", and redrive 1 and then 3."""
    queue = get_queue()
    ids = [publish("promises.once", number, group="steps") for number in (1, 2, 3, 4)]
    for message_id in ids:
        assert queue.skip("steps", message_id) == "ok"
    entries = {letter.message.payload: letter.entry for letter in queue.dead_letters().letters}
    for number in (1, 3):
        assert queue.redrive(DeadLetterFilter(entries=[entries[number]])) == 1


def store_roles(client: redis.Redis) -> dict[str, str]:
    """Merge two calls and cancel a third, and undo that in Redis. Return the calls' ids."""
    from groupqueue.outbox.inbox import removals
    from groupqueue.tasks import cancel
    from tests.promises import accounts

    names = {"superseded": "a", "survivor": "a", "cancelled": "b"}
    ids = {state: accounts.debit.enqueue(account).id for state, account in names.items()}
    replica = {key: (max(0, client.pttl(key)), client.dump(key)) for key in client.scan_iter()}

    inbox = removals.Inbox("default", "default", "account:a")
    assert removals.supersede(inbox, ids["survivor"], [ids["superseded"]])
    assert cancel(ids["cancelled"])

    client.flushdb()
    for key, (ttl_ms, value) in replica.items():
        client.restore(key, ttl_ms, value)
    return ids


def main(url: str, store_steps: Callable[[], None]) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        SECRET_KEY="insecure-test-key",
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={"default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True}},
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    with redis.Redis.from_url(url) as client:
        store_steps()
        tasks = store_roles(client)
        models = apps.get_app_config("groupqueue_outbox").get_models()
        rows = {model.__name__: list(model.objects.order_by("pk").values()) for model in models}
        document = dumped(client) | {"rows": rows, "tasks": tasks}
    json.dump(document, sys.stdout, indent=1, default=lambda value: value.decode("latin-1"))
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url, store_redrives)
        finally:
            server.stop()
