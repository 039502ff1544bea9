"""Print what commit 6f19d62f stores about shared keys, expired steps, slow failures and repeats.

Like `store.py`, this script needs Redis 7.0 and runs from a checkout of that release. Copy it and
`orders.py` there first:

    PYTHONPATH=. python tests/promises/store_steps.py > release-6f19d62f.json

The files of 72fd171e, e758c533, cc36511e, 55f51541, b023c154 and f3c9f1fd were made in the same
way. Their `retried:/<group>` has the end of a rest.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import django
import redis
from django.conf import settings

from groupqueue import Settlement, get_queue, publish
from groupqueue.core import calls
from groupqueue.core.messages import Lease
from groupqueue.core.text_formatting import format_stored_traceback
from groupqueue.transport.connections import get_transport
from support.servers import start_server
from tests.promises.store import HOUR, dumped


def store_repeated_errors() -> dict[str, str]:
    """Let a call of the queue "workers" succeed after four errors, three of which are the same."""
    from groupqueue.testing import run_until_empty
    from tests.promises import orders

    result = orders.charge.using(queue_name="workers").enqueue(1)
    orders.errors += map(ValueError, ["No funds.", "No card.", "No funds.", "No funds."])
    run_until_empty("workers", advance_parked=True, raise_errors=False)
    return {"repeated": result.id}


def store_expired_steps() -> dict[str, str]:
    """In the queue "tasks", let a failed step expire, and resume one with ten minutes left."""
    from groupqueue.testing import run_until_empty
    from tests.promises import orders

    charge = orders.charge.using(queue_name="tasks")
    expired = charge.using(expires_in=2).enqueue(1)
    orders.errors.append(ValueError("No funds."))
    assert run_until_empty("tasks", raise_errors=False).failed == 1
    time.sleep(2)
    run_until_empty("tasks", advance_parked=True)

    resumed = charge.using(expires_in=600).enqueue(2)
    orders.ship.using(queue_name="tasks").enqueue(2)
    orders.errors.append(LookupError("No card."))
    run_until_empty("tasks", raise_errors=False)
    assert get_queue("tasks").explain("order:2").group.state == "halted"
    get_queue("tasks").resume("order:2")
    return {"expired": expired.id, "resumed": resumed.id}


def store_shared_keys() -> dict[str, str]:
    """Drop a call for another task's key. Also leave a plain message, and override a group."""
    from tests.promises import orders

    results = {
        "original": orders.ship.using(dedup_key="event-1").enqueue(1),
        "displaced": orders.charge.using(dedup_key="event-1").enqueue(2),
        "overridden": orders.charge.using(group=lambda number: f"rush:{number}").enqueue(3),
    }
    get_queue().pause("plain")
    plain_id = publish("promises.step", 1, group="plain", dedup_key="event-2")
    return {state: result.id for state, result in results.items()} | {"plain": plain_id}


def store_slow_retries() -> None:
    """Leave retries of the queue "jobs" in the lines of a tier and of a concurrent group.

    In "steps", 1 has failed slowly twice, and 2 is behind it. In "wide", 1 and 2 have failed slowly
    three times in all. One of them lacks a slot, because a lost worker has leased the other.
    """
    queue = get_queue("jobs")

    def fetch(*failed: Lease, groups: int = 0, turns: int = 0) -> list[Lease]:
        retries = [Settlement.retry(lease, 0, "TimeoutError: hung") for lease in failed]
        slow = [retry._replace(note="slow") for retry in retries]
        call = calls.worker.fetch(
            queue.prefix, "worker", slow, groups, visibility_ms=60_000, turns=turns
        )
        return queue.perform(call).leases

    for number in (1, 2):
        publish("promises.step", number, group="wide", queue="jobs", width=2)
    for _ in range(2):
        fetch(*fetch(groups=2, turns=2))
    [lost] = fetch(groups=2, turns=2)

    for number in (1, 2):
        publish("promises.step", number, group="steps", queue="jobs")
    for _ in range(2):
        fetch(*fetch(groups=1, turns=1))
    assert not fetch(groups=1)
    get_transport("jobs").renew([lost], 0.001)  # The lease has expired when the data is restored.


def format_without_directories(*arguments: Any) -> str:
    return re.sub(r'File "[^"]*/', 'File "', format_stored_traceback(*arguments))


def main(url: str) -> None:
    """Create the sample data and print it."""
    queues = {name: {"CONNECTION": url} for name in ("tasks", "jobs", "workers")}
    by_key = {"CONNECTION": url, "DEDUP_BY": "key", "DEDUP_WINDOW": HOUR}
    settings.configure(
        SECRET_KEY="insecure-test-key",
        INSTALLED_APPS=["groupqueue"],
        GROUPQUEUE={"default": by_key, **queues},
        TASKS={"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}},
    )
    django.setup()
    formatter = "groupqueue.worker.execution.failures.format_stored_traceback"
    with mock.patch(formatter, format_without_directories):
        tasks = store_repeated_errors() | store_expired_steps() | store_shared_keys()
    store_slow_retries()
    with redis.Redis.from_url(url) as client:
        json.dump(dumped(client) | {"tasks": tasks}, sys.stdout, indent=1)
    sys.stdout.write("\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        server = start_server("redis", Path(directory))
        try:
            main(server.url)
        finally:
            server.stop()
