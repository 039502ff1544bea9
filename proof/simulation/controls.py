"""Look for a control in Redis and in the database's mirror.

A control's *subject* is a group that is paused, `*` for a stop, `topic` for a pause of the task
`once`, or `rate:<group>` for a rate limit. The rate limits are too high to delay anything.
"""

from __future__ import annotations

from proof.simulation.database import TABLES
from proof.simulation.history import Control
from proof.simulation.shards import Primary, Shard
from proof.simulation.steps import RATE_PREFIX, TOPIC, WHOLE_QUEUE
from proof.simulation.world import World

# The controls that every shard has: their field in `meta`, and their letter in the mirror.
_META_FIELDS = {WHOLE_QUEUE: "stopped", TOPIC: "topics"}
_MIRROR_LETTERS = {WHOLE_QUEUE: "S", TOPIC: "N"}


def is_set_on(shard: Shard, primary: Primary, subject: str) -> bool:
    """Return whether a server has a control."""
    if subject in _META_FIELDS:
        return bool(primary.read("HGET", f"{shard.prefix}:meta", _META_FIELDS[subject]))
    if subject.startswith(RATE_PREFIX):
        group = subject.removeprefix(RATE_PREFIX)
        return bool(primary.read("HEXISTS", f"{shard.prefix}:rates", group))
    return b"paused" in (primary.read("HGET", f"{shard.prefix}:paused", subject) or b"")


def is_set_elsewhere(world: World, shard: Shard, subject: str) -> bool:
    """Return whether all other shards that need a control have it."""
    others = [other for other in world.active_shards if other is not shard]
    return subject not in _META_FIELDS or all(is_set_on(o, o.primary, subject) for o in others)


def is_in_force(world: World, control: Control) -> bool:
    """Return whether Redis agrees with a control."""
    found = [is_set_on(shard, shard.primary, control.subject) for shard in world.active_shards]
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
    mirror = dict(world.database.select(f"SELECT name, value FROM {TABLES['state']}"))  # noqa: S608
    values = [mirror.get(name.encode(), "") for name in names]
    if control.is_set:
        return all(control.mark in value for value in values)
    return not any(values)
