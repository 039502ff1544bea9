"""Print what commit 02d12732 stores about purges, and about the survivor of a merge.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. Copy it and
`store_order.py` there first:

    PYTHONPATH=. python tests/promises/store_purges.py > release-02d12732.json
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from groupqueue import get_queue, publish
from groupqueue.core import calls
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store_order import main

OPERATION = "a" * 32


def purge() -> tuple[int, set[str]]:
    """Send the same purge each time. Return how many messages it deleted, and the kept ids."""
    kept_ids: set[str] = set()
    prefix = get_queue().prefix
    call = calls.operations.purge(prefix, ["steps"], kept_ids=kept_ids, operation=OPERATION)
    return get_transport().perform(call).messages, kept_ids


def store_purge() -> None:
    """Purge the messages 1 to 3 of the group "steps" while 1 is leased, and then publish 4."""
    ids = [publish("promises.once", number, group="steps") for number in (1, 2, 3)]
    assert get_transport().claim("worker", 60)
    assert purge() == (2, {ids[0]})
    publish("promises.once", 4, group="steps")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url, store_purge)
        finally:
            server.stop()
