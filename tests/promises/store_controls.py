"""Print what commit 6ef0ffe8 stores about operators' controls and interrupted messages.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release:

    PYTHONPATH=. python ../groupqueue/tests/promises/store_controls.py > release-6ef0ffe8.json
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

from groupqueue import Settlement, get_queue, handler
from groupqueue.core import calls
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import HOUR, dumped
from tests.promises.store_recovery import claim
from tests.promises.store_rows import publish_numbers


def store_controls() -> None:
    """Pause a topic and a group of a durable queue, and let the relay mirror the controls."""
    from groupqueue.outbox.relay import TableRelay
    from groupqueue.testing import run_until_empty

    queue = get_queue()
    handler("promises.once")(lambda delivery: None)
    queue.pause_topic("promises.once", "outage", user="ada")
    queue.pause("paused", "audit")
    publish_numbers("waiting", 1, 2)
    publish_numbers("paused", 1)
    run_until_empty()
    TableRelay("default", "default", "relay", get_transport()).poll()


def store_interruptions() -> None:
    """Create an interrupted message and a quarantined one."""
    transport, prefix = get_transport("workers"), get_queue("workers").prefix
    for group, count in (("interrupted", 1), ("quarantined", 2)):
        publish_numbers(group, 1, queue="workers")
        lease = claim("workers", group)
        stage = f"interrupted-{count}"
        transport.perform(calls.worker.blame(prefix, lease.key, lease.token, lease.id, stage))
        note = "quarantine" if count == 2 else ""
        transport.settle(Settlement.release(lease, 3 * HOUR)._replace(note=note))


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={
            "default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True},
            "workers": {"CONNECTION": url},
        },
    )
    django.setup()
    call_command("migrate", verbosity=0)
    store_controls()
    store_interruptions()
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
