"""Look for a control in Redis and in the database's mirror.

A control's *subject* is a group that is paused, `*` for a stop, `topic` for a pause of the task
`once`, or `rate:<group>` for a rate limit. The rate limits are too high to delay anything.
"""

from __future__ import annotations

import json

from proof.simulation.database import NAME, TABLES
from proof.simulation.history import Control
from proof.simulation.shards import Primary, Shard
from proof.simulation.steps import RATE_PREFIX, TOPIC, WHOLE_QUEUE
from proof.simulation.world import World

# The controls that every shard has: their field in `meta`, and their letter in the mirror.
_META_FIELDS = {WHOLE_QUEUE: "stopped", TOPIC: "topics"}
_MIRROR_LETTERS = {WHOLE_QUEUE: "S", TOPIC: "N"}


def is_set_on(shard: Shard, primary: Primary, subject: str, mark: str = "") -> bool:
    """Return whether a server has a control. A rate limit must also contain `mark`."""
    if subject in _META_FIELDS:
        return bool(primary.read("HGET", f"{shard.prefix}:meta", _META_FIELDS[subject]))
    if subject.startswith(RATE_PREFIX):
        group = subject.removeprefix(RATE_PREFIX)
        rate = primary.read("HGET", f"{shard.prefix}:rates", group)
        return rate is not None and mark in rate.decode()
    return b"paused" in (primary.read("HGET", f"{shard.prefix}:paused", subject) or b"")


def is_set_elsewhere(world: World, shard: Shard, subject: str) -> bool:
    """Return whether all other shards that need a control have it."""
    others = [other for other in world.active_shards if other is not shard]
    return subject not in _META_FIELDS or all(is_set_on(o, o.primary, subject) for o in others)


def is_in_force(world: World, control: Control) -> bool:
    """Return whether Redis agrees with a control."""
    mark = control.mark if control.is_set else ""
    found = [is_set_on(s, s.primary, control.subject, mark) for s in world.active_shards]
    if not control.is_set:
        return not any(found)
    return all(found) if control.subject in _META_FIELDS else any(found)


def is_mirrored(world: World, control: Control) -> bool:
    """Return whether the mirror agrees with a control."""
    subject = control.subject
    if subject in _MIRROR_LETTERS:
        names = [f"{_MIRROR_LETTERS[subject]}{number}" for number in range(world.shard_count)]
    elif subject.startswith(RATE_PREFIX):
        names = [f"R{subject.removeprefix(RATE_PREFIX)}"]
    else:
        names = [f"P{subject}"]
    mirror = _read_mirror(world)
    values = [mirror.get(name.encode(), "") for name in names]
    if control.is_set:
        return all(control.mark in value for value in values)
    return not any(values)


def lacks_token(world: World) -> bool:
    """Return whether the queue is unsharded, and has no mirror token in Redis."""
    shard = world.shards[0]
    is_sharded = shard.primary.read("EXISTS", f"{shard.prefix}:layout")
    return not (is_sharded or shard.primary.read("HGET", f"{shard.prefix}:meta", "mirrored"))


def has_saved_tokens(world: World) -> bool:
    """Return whether each shard has its saved mirror token, so that no restore is outstanding."""
    mirror = _read_mirror(world)
    for number, shard in enumerate(world.active_shards):
        stored = shard.primary.read("HGET", f"{shard.prefix}:meta", f"controls {NAME}") or b""
        token, *_ = json.loads(mirror.get(f"T{number}".encode(), '["none"]'))
        if token not in stored.decode().split():
            return False
    return True


def _read_mirror(world: World) -> dict[bytes, str]:
    query = f"SELECT name, value FROM {TABLES['state']}"  # noqa: S608
    return dict(world.database.select_cached(query))
