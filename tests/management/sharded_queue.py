"""Helpers for setting up state in a sharded queue."""

from __future__ import annotations

import itertools
from typing import Any

import redis

from groupqueue import get_queue, publish
from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.identifiers import new_id
from groupqueue.core.shard_layout import Layout

SHARDS = 3


def group_in(shard: int, stem: str = "group") -> str:
    """Return a group name that hashes to the given shard."""
    names = (f"{stem}-{number}" for number in itertools.count())
    return next(name for name in names if Layout(SHARDS).shard_of(name) == shard)


GROUPS = [group_in(shard) for shard in range(SHARDS)]


class ShardedQueue:
    """The default queue with three shards. Failures are written directly to Redis."""

    def __init__(self, client: redis.Redis, settings: Any) -> None:
        self.client, self.queue, self._settings = client, get_queue(), settings
        self.configure(SHARDS)
        self.queue.snapshot()  # Initialises the layout on every shard.

    def configure(self, shards: int) -> None:
        """Simulate a new process with the given SHARDS setting."""
        default = self._settings.GROUPQUEUE["default"]
        self._settings.GROUPQUEUE = {"default": default | {"SHARDS": shards}}

    def key(self, shard: int, name: str) -> str:
        return f"{self.queue.shards.prefix(shard)}:{name}"

    def set_layout(self, stored: str) -> None:
        """Store a layout on every shard, as a resharding step does."""
        for shard in range(SHARDS):
            self.client.set(self.key(shard, "layout"), stored)

    def halt(self, group: str, at_ms: int = 1000) -> None:
        shard = Layout(SHARDS).shard_of(group)
        publish("note", 1, group=group, on_commit=False)
        self.queue.pause(group)
        self.client.hset(self.key(shard, "paused"), group, f"halted {at_ms} max_attempts")
        self.client.hset(self.key(shard, "errors"), group, "RuntimeError: boom")

    def dead_letter(self, shard: int, entry: str, **fields: Any) -> str:
        """Create a dead letter with the given entry id and return its message id."""
        message_id = new_id()
        element = f"{message_id}{1:013}{0:013}".encode() + JSONCodec().encode("note", entry, None)
        dead_letter: Any = {"group": GROUPS[shard], "tier": 2, "reason": "why", "element": element}
        self.client.xadd(self.key(shard, "dead"), dead_letter | fields, id=entry)
        return message_id

    def send_heartbeat(self, worker: str, shard: int = 0, **fields: str) -> None:
        self.queue.run(
            self.queue.shards.at(
                shard,
                lambda prefix: calls.worker.heartbeat(
                    prefix, worker, {"pid": 1, **fields}, retention_ms=60_000
                ),
            )
        )

    @property
    def entries(self) -> list[str]:
        """The entry ids of all dead letters, sorted."""
        return sorted(dead_letter.entry for dead_letter in self.queue.dead_letters().letters)
