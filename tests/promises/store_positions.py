"""Print what commit 9d789803 stores about a replaced position, and about an action's marker.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. Copy it there
first:

    PYTHONPATH=. python tests/promises/store_positions.py > release-9d789803.json
"""

from __future__ import annotations

import contextlib
import io
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from django.core.management import call_command

from groupqueue import get_queue, publish
from groupqueue.core import calls
from support.servers import start_server
from tests.promises.store_order import main


def relay() -> None:
    call_command("group_queues", "relay", stdout=io.StringIO())


@contextlib.contextmanager
def unlisted(number: int) -> Iterator[None]:
    """Publish a message, and hide its row as if the block's senders had listed the group before."""
    from groupqueue.outbox.models import OutgoingMessage

    rows = OutgoingMessage.objects.filter(message_id=publish("t", number, group="steps"))
    row = rows.get()
    rows.delete()
    yield
    row.save()


def store_positions() -> None:
    """In the group "steps", keep 2, and leave 1 and 3 pending, with a replaced position for 1."""
    from groupqueue.outbox.durable.rows import KeptRows

    with contextlib.ExitStack() as stack:
        with unlisted(1):
            publish("t", 2, group="steps")
            relay()
            stack.enter_context(unlisted(3))
        crash = mock.patch.object(KeptRows, "keep", side_effect=SystemExit)
        with crash, contextlib.suppress(SystemExit):
            relay()
    get_queue().perform(calls.durable.start_marker(get_queue().prefix))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url, store_positions)
        finally:
            server.stop()
