"""Play a plan's steps. Then end the faults, and repair and drain the queue as an operator would."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from functools import partial

from django.conf import settings  # noqa: TID251 - the simulated project's own settings

from groupqueue import get_queue
from groupqueue.exceptions import GroupQueueError
from proof.simulation import controls, steps
from proof.simulation.auditor import Auditor
from proof.simulation.history import NEVER
from proof.simulation.operators import PAUSED_TOPIC, Operator, reshard
from proof.simulation.scheduler import Process
from proof.simulation.steps import ALL_SHARDS, TOPIC, WHOLE_QUEUE, Plan, Step, format_step
from proof.simulation.tasks import handle_request
from proof.simulation.workers import Worker
from proof.simulation.world import ArmedTrap, World

STAGGER_SECONDS = 0.3
"""Workers start at different times, so that the first one becomes the relay."""
RESTART_SECONDS = 0.5
POLL_SECONDS = 0.55
MAX_DRAIN_SECONDS = 100.0
MAX_CONTROL_SECONDS = 40.0
TRANSIENT_ROLES = ("sender", "operator", "network")


class Director:
    """The actor that causes everything else."""

    def __init__(self, world: World, plan: Plan) -> None:
        self.played: list[Step] = []
        """The steps so far, without the points that were missed. Each failover names a script."""
        self._world = world
        self._scheduler = world.scheduler
        self._plan = plan
        self._workers: dict[int, Worker] = {}
        self._web_processes: dict[int, Process] = {}
        self._restarts = 0
        self._traps: list[ArmedTrap] = []
        self._auditor = Auditor(world)
        world.on_kill = self._replace_process

    def run(self) -> None:
        world = self._world
        for index in range(world.setup.workers):
            self._start_worker(f"w{index}", index, index * STAGGER_SECONDS)
        self._scheduler.sleep(world.setup.warmup)
        for world.step, step in enumerate(self._plan.steps):
            world.note(f"--- {format_step(step)}")
            self._play(step)
            self._auditor.audit()
        world.step = len(self._plan.steps)
        self._end_faults()
        self._watch_controls()
        self._drain()

    def _play(self, step: Step) -> None:
        world = self._world
        scheduler = self._scheduler
        self.played.append(step)
        match step:
            case steps.Enqueue():
                self._start_request(step.process, "sender", partial(handle_request, step))
            case steps.Operate():
                self._start_request(step.process, "operator", lambda: Operator(world, step).run())
            case steps.Wait():
                scheduler.sleep(step.seconds)
            case steps.Trap():
                world.traps[step.name] = ArmedTrap(step)
                self._traps.append(world.traps[step.name])
            case steps.Reach():
                trap = world.traps.get(step.name)
                if not (
                    trap and scheduler.wait(trap.waiters, lambda: trap.is_reached, step.seconds)
                ):
                    world.missed.append(f"`{format_step(step)}` timed out")
                    self.played[-1] = steps.Wait(step.seconds if trap else 0)
            case steps.Stall():
                world.hold(step.name, lambda actor: actor.role == step.role)
            case steps.Release():
                earlier = [old for old in self.played if isinstance(old, steps.Trap | steps.Stall)]
                if all(old.name != step.name for old in earlier):
                    world.missed.append(f"`{format_step(step)}` names no trap or stall")
                    self.played[-1] = steps.Wait(0)
                world.release(step.name)
            case _:
                world.counts[type(step).__name__.lower()] += 1
                began_at = scheduler.now
                self._inject(step)
                world.record_disturbance(since=began_at)

    def _inject(self, step: steps.Fault) -> None:  # noqa: PLR0912 - a case for each fault
        world = self._world
        match step:
            case steps.Flush():
                if step.shard >= world.shard_count and not world.shards[step.shard].primary.log:
                    world.missed.append(f"`{format_step(step)}` names a shard that isn't in use")
                    self.played[-1] = steps.Wait(0)
                for number, shard in enumerate(world.shards):
                    if step.shard in (ALL_SHARDS, number):
                        shard.flush()
            case steps.Rollback() | steps.Split():
                if named := world.shards[step.shard].fail_over(step):
                    self.played[-1] = named
                    world.note(f"the replica lacks the last {named.count} calls of {named.site}")
                else:
                    world.missed.append(f"`{format_step(step)}` found too few calls")
                    self.played[-1] = steps.Heal()
            case steps.Heal():
                for shard in world.shards:
                    shard.heal(keep_replica=step.survivor == "new")
            case steps.Kill():
                index = step.worker % len(self._workers)
                if index != step.worker:
                    world.missed.append(f"`{format_step(step)}` names a worker that doesn't exist")
                    self.played[-1] = steps.Kill(index)
                world.kill(self._workers[index].process)
            case steps.Crash():
                if world.database.crash():
                    world.note("the crash has undone commits")
                    world.counts["crash with undone commits"] += 1
            case steps.Jump():
                self._scheduler.now += step.seconds
            case steps.Rewind():
                world.history.rewound_seconds += step.seconds

    def _start_worker(self, name: str, index: int, delay_seconds: float) -> None:
        process = Process(name, index)
        self._workers[index] = Worker(self._world, process, delay_seconds=delay_seconds)

    def _start_request(self, index: int, role: str, function: Callable[[], None]) -> None:
        process = self._web_processes.get(index)
        if process is None or process.is_dead:
            process = self._web_processes[index] = Process(f"web{index}", index)
        self._scheduler.spawn(process, role, function)

    def _replace_process(self, process: Process) -> None:
        worker = self._workers.get(process.index)
        if worker and worker.process is process:
            self._restarts += 1
            self._start_worker(f"w{process.index}.{self._restarts}", process.index, RESTART_SECONDS)

    def _end_faults(self) -> None:
        world = self._world
        self._scheduler.sleep(0)  # Let the last step's request begin.
        world.note("--- the faults end")
        for trap in self._traps:
            if not trap.is_reached:
                world.missed.append(f"`{format_step(trap.step)}` wasn't reached")
                name = trap.step.name
                self.played = [step for step in self.played if getattr(step, "name", "") != name]
        for name in [*world.traps, *self._scheduler.hold_names]:
            world.release(name)
        for shard in world.shards:
            if len(shard.primaries) > 1:
                shard.heal(keep_replica=True)
                world.record_disturbance()
        world.history.ended_at = self._scheduler.tick()
        for actor in list(self._scheduler.actors):
            if actor.role in TRANSIENT_ROLES and not actor.process.is_dead:
                self._scheduler.wait(actor.joiners, lambda actor=actor: actor.dead, None)  # type: ignore[misc]
        if any(action.kind == "reshard" for action in world.history.actions):
            self._finish_resharding()

    def _finish_resharding(self) -> None:
        """Deploy the last count and run `reshard` again, since a fault may have interrupted it."""
        world = self._world
        began_at = self._scheduler.now
        world.note(f"--- deploy SHARDS={world.shard_count}")
        settings.GROUPQUEUE["default"].update(SHARDS=world.shard_count)  # type: ignore[call-overload]
        for worker in list(self._workers.values()):
            world.kill(worker.process)
        while self._scheduler.now < began_at + MAX_DRAIN_SECONDS:
            try:
                reshard(world.shard_count, allow_previous=False)
            except GroupQueueError as error:
                world.note(f"reshard raised {error!r}")
                if advice := re.search(r"finish it first with .* --to (\d)", str(error)):
                    with contextlib.suppress(GroupQueueError):
                        reshard(int(advice[1]), allow_previous=True)
                self._scheduler.sleep(2)
            else:
                break
        else:
            world.history.leftovers.append("an unfinished resharding")
        world.record_disturbance(since=began_at)

    def _watch_controls(self) -> None:
        """Wait for the last controls to be saved, and record when Redis agrees with each."""
        world = self._world
        final = [control for control in world.history.controls if control.replaced_at == NEVER]
        if not final:
            return
        self._scheduler.sleep(4)  # A relay may be about to undo what is correct now.
        deadline = self._scheduler.now + MAX_CONTROL_SECONDS
        while self._scheduler.now < deadline:
            for control in final:
                is_awaited = control.saved_at < NEVER and control.settled_at == NEVER
                if is_awaited and controls.is_in_force(world, control):
                    control.settled_at = self._scheduler.tick()
            expected = filter(world.history.must_survive, final)
            if all(control.settled_at < NEVER for control in expected):
                break
            self._scheduler.sleep(2)
        for control in final:
            control.is_final = True
            control.replaced_at = self._scheduler.tick()
        world.counts["saved controls"] += sum(control.saved_at < NEVER for control in final)

    def _drain(self) -> None:
        world = self._world
        world.note("--- the operator repairs the queue")
        world.is_repaired = True
        world.history.repaired_at = self._scheduler.tick()
        deadline = self._scheduler.now + MAX_DRAIN_SECONDS
        while True:
            self._auditor.audit()
            with contextlib.suppress(GroupQueueError):
                self._unblock()
            self._scheduler.sleep(POLL_SECONDS)
            leftovers = self._find_leftovers()
            if not leftovers or self._scheduler.now > deadline:
                world.history.leftovers += leftovers
                return

    def _unblock(self) -> None:
        queue = get_queue()
        for shard in self._world.active_shards:
            if controls.is_set_on(shard, shard.primary, WHOLE_QUEUE):
                queue.start()
            if controls.is_set_on(shard, shard.primary, TOPIC):
                queue.resume_topic(PAUSED_TOPIC)
            for group in filter(None, shard.primary.read("HKEYS", f"{shard.prefix}:paused")):
                queue.resume(group.decode())
            if shard.primary.read("XLEN", f"{shard.prefix}:dead"):
                letters = queue.dead_letters().letters
                self._world.history.dead_letter_reasons |= {letter.reason for letter in letters}
                queue.redrive()

    def _find_leftovers(self) -> list[str]:
        world = self._world
        rows = world.find_messages(" ".join(world.database.list_message_ids()))
        if rows:
            return [f"the row of {message.name}" for message in rows]
        leftovers = [f"a lease of {w.process.name}" for w in self._workers.values() if w.is_busy]
        patterns = ["q:*", "scheduled", "changes:*"]
        # A purge only finds ids by their rows, which a message from an older state may lack.
        if all(action.kind != "purge" for action in world.history.actions):
            patterns.append("kept:*")
        for shard in world.active_shards:
            for pattern in patterns:
                keys = shard.primary.read("KEYS", f"{shard.prefix}:{pattern}")
                leftovers += sorted(f"the key {key!r}" for key in keys)
            if shard.primary.read("XLEN", f"{shard.prefix}:dead"):
                leftovers.append("a dead letter")
        if world.history.controls and not controls.has_saved_tokens(world):
            leftovers.append("a shard without its mirror token")
        return leftovers
