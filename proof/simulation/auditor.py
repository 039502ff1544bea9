"""Check the stores while the actors stand still. An audit takes no time, and changes nothing."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from django.db import connections

from groupqueue import get_queue
from groupqueue.core.calls import ScriptCall
from groupqueue.core.shard_layout import Layout
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.durable.restoring import Restorer
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.transport.connections import get_transport
from proof.simulation import controls, invariants
from proof.simulation.history import NEVER
from proof.simulation.scheduler import Livelock, Process
from proof.simulation.servers import EPOCH
from proof.simulation.shards import Shard
from proof.simulation.steps import RATE_PREFIX, TOPIC, WHOLE_QUEUE
from proof.simulation.stores import Contents, Tables, read_shard, read_tables
from proof.simulation.workers import QUEUE
from proof.simulation.world import World

MAX_TRIAL_CALLS = 100
MAX_TRIAL_MS = 5
"""A message that is due this soon may become due during a trial."""


class Auditor:
    """Checks the invariants, and tries what a restore would do if Redis lost everything now."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._audited_calls = 0
        self._processes: dict[str, Process] = {}
        """By shard layout, because a process remembers the layouts that it has seen."""
        self._tried: set[object] = set()

    def audit(self) -> None:
        """Add the first inconsistency to the history."""
        world = self._world
        history = world.history
        has_news = history.messages and world.counts["calls"] > self._audited_calls
        is_copy = any(action.kind == "load" for action in history.actions)
        if not has_news or is_copy or history.inconsistencies:
            return
        self._audited_calls = world.counts["calls"]
        if text := next(self._check(), None):
            world.note(f"!!! {text}")
            history.inconsistencies.append(text)

    def _check(self) -> Iterator[str]:
        world = self._world
        history = world.history
        tables = read_tables(world.database)
        yield from invariants.check_tables(history, tables)
        if not tables.ids:
            return
        first = world.shards[0]
        routing = Layout.read((first.primary.read("GET", f"{first.prefix}:layout") or b"").decode())
        # Unless shard 0 has its token, the relay checks all rows again. The other shards' tokens
        # may then be from before a loss of the layout.
        is_checkpoint_valid = False
        for number, shard in enumerate(world.active_shards):
            for primary in shard.primaries:
                contents = read_shard(primary, shard.prefix)
                layout = Layout.read(contents.layout)
                if layout.is_changing or layout.shards != world.shard_count:
                    continue  # A group's messages and ids may be anywhere.
                if number and (routing.is_changing or routing.shards != layout.shards):
                    continue  # Processes follow the layout of shard 0.
                rows = [row for row in tables.kept if layout.shard_of(row.group) == number]
                own = replace(tables, kept=rows)
                token = tables.checkpoint_tokens.get(str(number), "")
                yield from invariants.check_shard(history, own, contents)
                if number == 0 and token in contents.checkpoint_tokens:
                    is_checkpoint_valid = True
                if is_checkpoint_valid:
                    yield from invariants.check_checkpoint(history, own, contents, token)
                if len(shard.primaries) == 1:
                    yield from self._try_restore(shard, own, contents)

    def _try_restore(self, shard: Shard, tables: Tables, contents: Contents) -> Iterator[str]:
        world = self._world
        ids = invariants.list_settled_ids(world.history, tables, contents)
        rows = [row for row in tables.kept if row.id in ids]
        in_force = [
            control
            for control in world.history.controls
            if control.is_set and control.saved_at < control.replaced_at == NEVER
            if controls.is_set_on(shard, shard.primary, control.subject)
        ]
        changes = [(row.id, row.position, row.changed_us) for row in rows]
        state = (contents.layout, len(in_force), *changes)
        # A restore stores the provenance if it's missing, and mustn't wait for another process.
        is_locked = any("state" in session.written_tables for session in world.database.sessions)
        if not rows or is_locked or state in self._tried:
            return
        self._tried.add(state)
        world.counts["trial restores"] += 1
        groups = sorted({row.group for row in rows})
        try:
            yield from self._restore(shard, tables, groups, contents.layout)
        except GroupQueueError as error:
            yield f"a restore would raise {error!r}"
        restored = read_shard(shard.spare, shard.prefix)
        now_ms = round((EPOCH + shard.get_time()) * 1000) + MAX_TRIAL_MS
        yield from invariants.compare_restored(
            world.history, ids, contents, restored, now_ms=now_ms, is_paged=bool(world.setup.page)
        )
        for control in in_force:
            subject = control.subject.removeprefix(RATE_PREFIX)
            is_needed = subject in (*groups, WHOLE_QUEUE, TOPIC)
            if is_needed and not controls.is_set_on(shard, shard.spare, control.subject):
                yield f"a restore would omit the control of {control.subject}"

    def _restore(
        self, shard: Shard, tables: Tables, groups: Sequence[str], layout: str
    ) -> list[str]:
        """Restore groups on the spare server. Return what is wrong after any of the calls."""
        world = self._world
        for other in world.shards:
            other.spare.load([])
            if layout:
                other.spare.call("layout", ["SET", f"{other.prefix}:layout", layout])
        found: list[str] = []
        numbers = itertools.count()

        def perform(call: ScriptCall[Any]) -> Any:
            if next(numbers) > MAX_TRIAL_CALLS:
                raise Livelock("a trial restore hasn't ended")
            reply = get_transport().perform(call)
            if call.script == "restore":
                contents = read_shard(shard.spare, shard.prefix)
                found.extend(invariants.check_shard(world.history, tables, contents))
            return reply

        process = self._processes.setdefault(layout, Process("auditor", is_auditor=True))
        with world.scheduler.impersonate(process):
            try:
                Restorer(KeptRows(QUEUE, "default")).restore_now(groups, perform)
            finally:
                connections["default"].close()
            faults = get_queue().check_integrity().faults
        found += [f"the fault {fault.code}" for fault in faults if fault.level == "error"]
        return [f"during a restore: {text}" for text in found]
