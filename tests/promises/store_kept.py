"""Print the kept rows and Redis keys of a durable queue, as stored by the release that added them.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release:

    PYTHONPATH=. python tests/promises/store_kept.py > tests/promises/migration-0003.json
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

from groupqueue import Settlement, get_queue
from groupqueue.core.messages import Lease
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import HOUR, dumped
from tests.promises.store_rows import publish_numbers


def store_kept() -> None:
    """Create one group per state. The relay hasn't applied the changes to the last two."""
    from groupqueue.outbox.relay import TableRelay

    transport = get_transport()
    transport.settle(Settlement.dead(publish_and_claim("dead"), "rejected", "Reject: never"))
    finished, journalled = publish_and_claim("finished"), publish_and_claim("journalled")
    publish_numbers("waiting", 1, 2, 3)
    publish_numbers("delayed", 1, delay=3 * HOUR)
    publish_numbers("held", 1, delay=3 * HOUR, hold=True)
    publish_numbers("held", 2)
    TableRelay("default", "default", "relay", transport).poll()
    transport.ack(finished)
    transport.settle(Settlement.dead(journalled, "poison"))
    assert get_queue().audit().faults == ()


def publish_and_claim(group: str) -> Lease:
    publish_numbers(group, 1)
    [lease] = get_transport().turn("worker", [], 1, visibility=HOUR).leases
    return lease


def main(url: str) -> None:
    """Create the sample data and print it, decoding bytes as Latin-1."""
    settings.configure(
        INSTALLED_APPS=["groupqueue", "groupqueue.outbox"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        GROUPQUEUE={"default": {"CONNECTION": url, "OUTBOX": True, "DURABLE": True}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    store_kept()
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
