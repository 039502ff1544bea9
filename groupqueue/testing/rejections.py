"""Find the messages that will never be delivered because another one has their dedup key."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from django.db import connections

from groupqueue.conf import get_config
from groupqueue.database.savepoints import unlogged
from groupqueue.exceptions import DedupConflict
from groupqueue.testing import simulated_commits
from groupqueue.transport.connections import get_transport

_reported_ids: set[str] = set()


class Rejection(NamedTuple):
    """A message that the queue didn't store."""

    message_id: str
    group: str
    topic: str
    error: DedupConflict


def take_rejections(queue: str) -> list[Rejection]:
    """Return the rejections that no earlier call has returned, oldest first."""
    found = [*_find_rejected_rows(queue), *_find_displaced_calls(queue)]
    new = {item.message_id: item for item in found if item.message_id not in _reported_ids}
    _reported_ids.update(new)
    return [new[message_id] for message_id in sorted(new)]


def _find_rejected_rows(queue: str) -> Iterator[Rejection]:
    for using in simulated_commits.get_committed_outboxes(queue):
        from groupqueue.outbox import queries  # noqa: PLC0415 - optional app
        from groupqueue.outbox.senders.base import rejected_ids  # noqa: PLC0415 - likewise

        message_ids = rejected_ids.pop((queue, using), None)
        if not message_ids:
            continue
        # The rows may have been retried or deleted since, or rolled back with an earlier test.
        with unlogged(connections[using]):
            rows = queries.find(using, message_ids, "envelope, refused")
        for data, reason in rows:
            _, separator, rest = reason.rpartition(" was already used by message ")
            if not separator:  # The row is pending again, or is corrupt.
                continue
            envelope = queries.deserialize(bytes(data))
            key = envelope.options.dedup_key if envelope.options else ""
            error = DedupConflict(key, first_id=rest.partition(" ")[0])
            yield Rejection(envelope.id, envelope.group, envelope.topic, error)


def _find_displaced_calls(queue: str) -> Iterator[Rejection]:
    """Yield the calls that were dropped for another task's key; see lua/publish/_options.lua."""
    config = get_config(queue)
    if config.dedup_by != "key":
        return
    for prefix in config.shards.prefixes:
        client: Any = get_transport(queue).client_of(prefix)
        for name in client.scan_iter(f"{prefix}:task:*", count=1000):
            body, group, key, first_id = client.hmget(name, "body", "own_group", "key", "link")
            if body:
                yield Rejection(
                    message_id=name.decode().rpartition(":")[2],
                    group=group.decode(),
                    topic=config.codec.decode(body).topic,
                    error=DedupConflict(key.decode(), first_id.decode()),
                )
