"""How are the groups of a queue with several shards brought into each state?"""

from __future__ import annotations

import itertools
from typing import Any

import redis

from groupqueue import get_queue, publish
from groupqueue.core import calls
from groupqueue.core.codec import JSONCodec
from groupqueue.core.identifiers import new_id
from groupqueue.core.topology import Layout

SHARDS = 3


def group_in(shard: int, stem: str = "group") -> str:
    """Return the name of a group that belongs in a shard."""
    names = (f"{stem}-{number}" for number in itertools.count())
    return next(name for name in names if Layout(SHARDS).shard_of(name) == shard)


GROUPS = [group_in(shard) for shard in range(SHARDS)]


class Sharded:
    """The default queue with three shards. Failures are written as workers leave them."""

    def __init__(self, client: redis.Redis, settings: Any) -> None:
        self.client, self.queue, self._settings = client, get_queue(), settings
        self.configure(SHARDS)
        self.queue.snapshot()  # Each shard takes on the layout.

    def configure(self, shards: int) -> None:
        """Go on as a new process with this setting."""
        default = self._settings.GROUPQUEUE["default"]
        self._settings.GROUPQUEUE = {"default": default | {"SHARDS": shards}}

    def key(self, shard: int, name: str) -> str:
        return f"{self.queue.shards.prefix(shard)}:{name}"

    def lay_out(self, stored: str) -> None:
        """Give all shards a layout, as a step of a change does."""
        for shard in range(SHARDS):
            self.client.set(self.key(shard, "layout"), stored)

    def halt(self, group: str, at_ms: int = 1000) -> None:
        shard = Layout(SHARDS).shard_of(group)
        publish("note", 1, group=group, on_commit=False)
        self.queue.pause(group)
        self.client.hset(self.key(shard, "paused"), group, f"halted {at_ms} max_attempts")
        self.client.hset(self.key(shard, "errors"), group, "RuntimeError: boom")

    def dead_letter(self, shard: int, entry: str, **fields: Any) -> str:
        """Make a dead letter with an entry id; return the id of its message."""
        message_id = new_id()
        element = f"{message_id}{1:013}{0:013}".encode() + JSONCodec().encode("note", entry, None)
        letter: Any = {"group": GROUPS[shard], "tier": 2, "reason": "why", "element": element}
        self.client.xadd(self.key(shard, "dead"), letter | fields, id=entry)
        return message_id

    def appear(self, worker: str, shard: int = 0, **fields: str) -> None:
        self.queue.run(
            self.queue.shards.at(
                shard,
                lambda prefix: calls.heartbeat(
                    prefix, worker, {"pid": 1, **fields}, kept_ms=60_000
                ),
            )
        )

    @property
    def entries(self) -> list[str]:
        """The entry ids of all dead letters, sorted."""
        return sorted(letter.entry for letter in self.queue.dead_letters().letters)
