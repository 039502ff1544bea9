"""Publish numbered messages to the groups in the `counters` table until stdin is closed.

The group "idle" only gets one message, and only a relay sends those of the group "relayed".
"""

from __future__ import annotations

import itertools
import select
import sys
from collections.abc import Iterator

import django
from django.conf import settings
from django.db import connection, transaction

from groupqueue import publish

PAUSE_SECONDS = 0.03
# Without a limit, the publishers outrun the workers on a busy machine.
MAX_BACKLOG = 20


def publish_next(group: str, *, leave_in_outbox: bool) -> None:
    """Publish a group's next number. The row lock makes the numbers follow the commit order."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("UPDATE counters SET n = n + 1 WHERE name = %s RETURNING topic, n", [group])
        topic, number = cursor.fetchone()
        publish(topic, [number, settings.RELEASE], group=group)
        if leave_in_outbox:  # As if the process had died after the commit.
            connection.run_on_commit.clear()


def count_backlog() -> int:
    """Return how many messages of the group "relayed" haven't been handled yet."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT n - (SELECT count(*) FROM effects WHERE name = 'relayed')"
            " FROM counters WHERE name = 'relayed'"
        )
        return int(cursor.fetchone()[0])


def wait_for_turn() -> bool:
    """Pause, and wait for the workers to catch up. Return False once stdin is closed."""
    while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
        if count_backlog() < MAX_BACKLOG:
            return True
    return False


def cycle_groups() -> Iterator[str]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM counters ORDER BY name")
        groups = [name for (name,) in cursor.fetchall()]
    yield from groups
    yield from itertools.cycle(group for group in groups if group != "idle")


if __name__ == "__main__":
    django.setup()
    for number, group in enumerate(cycle_groups()):
        if not wait_for_turn():
            break
        publish_next(group, leave_in_outbox=group == "relayed" or number % 7 == 0)
