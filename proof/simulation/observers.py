"""Derive the history's events from the calls that pass through the seams."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from proof.simulation import controls
from proof.simulation.history import NEVER, Message, Send
from proof.simulation.scheduler import Process
from proof.simulation.shards import Primary, Shard
from proof.simulation.world import World

SENDING_SCRIPTS = ("publish_with", "restore")
CONTROL_SCRIPTS = ("restore", "write_controls")


def record_sends(
    world: World, script: str, arguments: Sequence[str], read_at: Mapping[str, float]
) -> None:
    """Record the rows that a call has passed to Redis. `read_at` has the ids that it carries."""
    if script not in SENDING_SCRIPTS:
        return
    for message in _find_payloads(world, " ".join(arguments)):
        send = Send(read_at[message.id], world.scheduler.now, is_restore=script == "restore")
        message.sends.append(send)


def record_moves(world: World, reply: Any) -> None:
    """Record the messages in a reply of `pack`, which repeats a batch until it's acknowledged."""
    if isinstance(reply, list):
        *_, batch_id, _target, rows = reply
        for message in _find_payloads(world, repr(rows)):
            message.moved_at.setdefault(int(batch_id), world.scheduler.now)


def record_fetch(world: World, process: Process, arguments: Sequence[str], reply: Any) -> None:
    """Record the leases that a worker has claimed, and the calls that it has ended for good."""
    now = world.scheduler.now
    if isinstance(reply, list):
        _settled, leases, *_ = reply
        for _group, token, *_ in leases:
            process.claimed_at[int(token)] = now
        for message in world.find_messages(repr(leases)):
            message.leased_at = min(message.leased_at, now)
    text = " ".join(arguments)
    for message in world.history.messages.values():
        for run in message.runs:
            if run.reported_at == NEVER and str(run.token) in text:
                run.reported_at = now
    for index, argument in enumerate(arguments):
        if argument.startswith("decline "):  # The settlement's next id is that of its message.
            following = (world.find_messages(later) for later in arguments[index:])
            [message] = next(filter(None, following))
            message.declined_at = min(message.declined_at, now)
        elif argument == "0 cancel":  # A release has this delay and note after its id.
            preceding = (world.find_messages(earlier) for earlier in reversed(arguments[:index]))
            [message] = next(filter(None, preceding))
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
    for control in world.history.controls:
        is_awaited = (
            control.returned_at < NEVER and control.saved_at == control.replaced_at == NEVER
        )
        if is_awaited and controls.is_mirrored(world, control):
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
def watch_controls(world: World, script: str, shard: Shard, primary: Primary) -> Iterator[None]:
    """Record the controls that a call puts back into Redis."""
    candidates = world.history.controls if script in CONTROL_SCRIPTS else []
    missing = [
        control
        for control in candidates
        if control.is_set
        and control.replaced_at == NEVER
        and not controls.is_set_on(shard, primary, control.subject)
    ]
    yield
    for control in missing:
        is_back = controls.is_set_on(shard, primary, control.subject)
        if is_back and controls.is_set_elsewhere(world, shard, control.subject):
            control.restored_at.append(world.scheduler.now)


def _find_payloads(world: World, text: str) -> list[Message]:
    """Return the messages that a call carries, leaving out those that it only names by id."""
    return [message for message in world.find_messages(text) if f'"{message.name}"' in text]
