"""Derive the history's events from the calls that pass through the seams."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from proof.simulation.database import TABLES
from proof.simulation.history import NEVER, Control, Send
from proof.simulation.scheduler import Process
from proof.simulation.shards import Primary, Shard
from proof.simulation.steps import WHOLE_QUEUE
from proof.simulation.world import World

SENDING_SCRIPTS = ("publish_with", "restore")
CONTROL_SCRIPTS = ("restore", "write_controls")


def record_sends(
    world: World, script: str, arguments: Sequence[str], read_at: Mapping[str, float]
) -> None:
    """Record the rows that a call has passed to Redis. `read_at` has the ids that it carries."""
    if script not in SENDING_SCRIPTS:
        return
    text = " ".join(arguments)
    for message in world.find_messages(text):
        # A call also carries the ids of earlier messages, but not their payloads.
        if f'"{message.name}"' in text:
            send = Send(read_at[message.id], world.scheduler.now, is_restore=script == "restore")
            message.sends.append(send)


def record_fetch(world: World, process: Process, arguments: Sequence[str], reply: Any) -> None:
    """Record the leases that a worker has claimed, and the calls that it has declined."""
    now = world.scheduler.now
    if isinstance(reply, list):
        _settled, leases, *_ = reply
        for _group, token, *_ in leases:
            process.claimed_at[int(token)] = now
    for index, argument in enumerate(arguments):
        if argument.startswith("decline "):  # The settlement's next id is that of its message.
            following = (world.find_messages(later) for later in arguments[index:])
            [message] = next(filter(None, following))
            message.declined_at = min(message.declined_at, now)


def record_merges(world: World, reply: Any) -> None:
    """Record the `once` calls that the `supersede` script has replaced."""
    if isinstance(reply, list):
        for _status, superseded_ids, *_ in (row for row in reply if len(row) > 1):
            for message in world.find_messages(superseded_ids.decode()):
                message.superseded_at = min(message.superseded_at, world.scheduler.now)


def record_commit(world: World) -> None:
    """Record the controls that a commit has saved, and the rows that it has deleted."""
    now = world.scheduler.tick()
    unsaved = [
        control
        for control in world.history.controls
        if control.returned_at < NEVER and control.saved_at == control.replaced_at == NEVER
    ]
    if unsaved:
        mirror = read_mirror(world)
        for control in unsaved:
            if control.is_pause:
                is_saved = control.reason in mirror.get(control.subject, "")
            else:
                is_saved = control.subject not in mirror
            if is_saved:
                control.saved_at = now

    may_prune = world.history.retention < NEVER
    repeatable = [
        message
        for message in world.history.messages.values()
        if (may_prune or not message.is_once) and message.effects and message.deleted_at == NEVER
    ]
    if repeatable:
        remaining = world.database.list_message_ids()
        for message in repeatable:
            if message.id not in remaining:
                message.deleted_at = now


@contextlib.contextmanager
def watch_pauses(world: World, script: str, shard: Shard, primary: Primary) -> Iterator[None]:
    """Record the pauses that a call puts back into Redis."""
    missing = []
    if script in CONTROL_SCRIPTS:
        current = [control for control in world.history.controls if control.replaced_at == NEVER]
        missing = [c for c in current if c.is_pause and not has_pause(shard, primary, c)]
    yield
    for control in missing:
        # A stop is only back once every shard has it.
        others = [other for other in list_active_shards(world) if other is not shard]
        is_complete = control.subject != WHOLE_QUEUE or all(
            has_pause(other, other.primary, control) for other in others
        )
        if is_complete and has_pause(shard, primary, control):
            control.restored_at.append(world.scheduler.now)


def has_pause(shard: Shard, primary: Primary, control: Control) -> bool:
    """Return whether a control's subject is paused or stopped on a server."""
    if control.subject == WHOLE_QUEUE:
        return primary.read("HGET", f"{shard.prefix}:meta", "stopped") is not None
    return b"paused" in (primary.read("HGET", f"{shard.prefix}:paused", control.subject) or b"")


def list_active_shards(world: World) -> list[Shard]:
    """Return the shards that the queue is meant to use."""
    return world.shards[: world.shard_count]


def read_mirror(world: World) -> dict[str, str]:
    """Return the saved pauses by their subjects. A stop only counts if every shard's is saved."""
    mirror = {}
    stops = {}
    for name, value in world.database.select(f"SELECT name, value FROM {TABLES['state']}"):  # noqa: S608
        kind, subject = name[:1], name[1:].decode()
        if kind == b"P":
            mirror[subject] = value
        elif kind == b"S":
            stops[subject] = value
    if stops:
        values = [stops.get(str(number), "") for number in range(world.shard_count)]
        mirror[WHOLE_QUEUE] = values[0] if all(values) else ""
    return mirror
