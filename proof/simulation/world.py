"""The state of one run, and the interception of its calls."""

from __future__ import annotations

import contextlib
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple, TypeVar

from django import db
from greenlet import getcurrent

from groupqueue.exceptions import GroupQueueError, InvalidArgument, ServerRefused
from proof.simulation.database import Database
from proof.simulation.history import NEVER, Disturbance, History, Message
from proof.simulation.scheduler import Actor, Process, Scheduler, get_actor
from proof.simulation.servers import Servers
from proof.simulation.shards import Shard
from proof.simulation.steps import ANY, MAX_SHARDS, Crash, Plan, Trap
from proof.simulation.trace import Trace

T = TypeVar("T")

PROGRAMMING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    RuntimeError,
    ServerRefused,
    TypeError,
    ValueError,
    db.DataError,
    db.ProgrammingError,
)


class Call(NamedTuple):
    """A script call, an SQL statement or a commit."""

    site: str
    messages: list[Message]
    """The messages whose ids it carries."""
    error: Callable[[], Exception]
    """Breaks the caller's connection, and returns what the driver would raise."""
    can_be_late: bool = False


class Point(NamedTuple):
    """A call that an actor was about to make."""

    step: int
    """The index of the plan's current step."""
    role: str
    site: str
    messages: tuple[str, ...]


@dataclass
class ArmedTrap:
    """A trap, and its progress."""

    step: Trap
    matches: int = 0
    waiters: list[Actor] = field(default_factory=list)

    @property
    def is_reached(self) -> bool:
        return self.matches >= self.step.occurrence

    def count(self, role: str, call: Call) -> bool:
        """Count a call if it matches, and return whether it's one to interfere with."""
        step = self.step
        is_spent = self.is_reached and step.effect != "refuse_all"
        if is_spent or role != step.role or step.site not in (ANY, call.site):
            return False
        if step.message and not any(step.message in (ANY, sent.name) for sent in call.messages):
            return False
        self.matches += 1
        return self.is_reached


class World:
    """Everything that exists during one run."""

    current: ClassVar[World]

    def __init__(
        self, plan: Plan, servers: Servers, on_switch: Callable[[Actor], None], *, is_traced: bool
    ) -> None:
        self.setup = plan.setup
        self.history = History(
            retention=plan.setup.retention or NEVER, is_durable=not plan.setup.undurable
        )
        self.scheduler = Scheduler(plan.setup.seed, on_switch=on_switch, on_exit=self._end_actor)
        may_crash = any(isinstance(step, Crash) for step in plan.steps)
        self.database = Database(servers.postgresql, self.scheduler, may_crash=may_crash)
        self.shards = [
            Shard(number, servers.redis, self.scheduler, self.history)
            for number in range(MAX_SHARDS)
        ]
        self.trace = Trace() if is_traced else None
        self.counts = Counter[str]()
        self.traps: dict[str, ArmedTrap] = {}
        self.points: list[Point] = []
        self.missed: list[str] = []
        """The points that the plan names, but that the run has failed to reach."""
        self.step = -1
        self.shard_count = plan.setup.shards
        """The number of shards that the operator has last asked for."""
        self.is_repaired = False
        """Whether the defect of the tasks that always fail has been fixed."""
        self.on_kill: Callable[[Process], None] = lambda _process: None
        self._held_since: dict[str, float] = {}

    @property
    def active_shards(self) -> list[Shard]:
        """The shards that the queue is meant to use."""
        return self.shards[: self.shard_count]

    def note(self, text: str) -> None:
        """Add an event to the trace, if there is one."""
        actor = getcurrent()
        is_audit = isinstance(actor, Actor) and actor.process.is_auditor
        if self.trace is not None and not self.scheduler.is_over and not is_audit:
            self.trace.add(self.scheduler.now, getattr(actor, "name", ""), text)

    def find_messages(self, text: str) -> list[Message]:
        """Return the messages whose ids appear in a text."""
        messages = self.history.messages.values()
        return [message for message in messages if message.id and message.id in text]

    def record_error(self, error: BaseException) -> None:
        """Note an exception that no fault explains."""
        self.history.errors.append("".join(traceback.format_exception(error)))
        self.note(f"!!! {error!r}")

    def verify_cause(self, error: BaseException) -> None:
        """Record a publisher's or an operator's exception, unless a fault can explain it."""
        history = self.history
        is_changing = any(action.kind in ("reshard", "load") for action in history.actions)
        has_fault = history.disturbances or self._held_since or is_changing
        is_bug = any(isinstance(cause, PROGRAMMING_ERRORS) for cause in (error, error.__cause__))
        is_rejection = isinstance(error, InvalidArgument)  # For example, of a second resharding.
        if (is_bug and not is_rejection) or not has_fault:
            self.record_error(error)

    @contextlib.contextmanager
    def tolerate_faults(self) -> Iterator[None]:
        """Let a request fail, as it may after a fault."""
        try:
            yield
        except (GroupQueueError, db.Error) as error:
            self.verify_cause(error)

    def record_if_bug(self, error: object) -> None:
        """Note an exception that the product has caught, unless a fault may explain it."""
        if isinstance(error, PROGRAMMING_ERRORS) and not self.scheduler.is_over:
            self.record_error(error)

    def perform(self, call: Call, run: Callable[[], T]) -> T:
        """Make a call for the current actor, with its latency and any trap that waits for it."""
        actor = get_actor()
        if actor.process.is_auditor:
            return run()
        latency = self.setup.latency
        self.scheduler.spend(latency and actor.rng.expovariate(1 / latency))
        self.counts["calls"] += 1
        names = tuple(message.name for message in call.messages)
        self.points.append(Point(self.step, actor.role, call.site, names))
        reached = [trap for trap in self.traps.values() if trap.count(actor.role, call)]
        if not reached:
            return run()

        for trap in reached:
            if trap.step.when == "before":
                self._spring(trap, call, run)
        has_lost_reply = any(trap.step.effect == "lose_reply" for trap in reached)
        result = run()
        for trap in reached:
            if trap.step.when == "after":
                self._spring(trap, call, run=lambda: None)
        if has_lost_reply:
            raise call.error()
        return result

    def hold(self, name: str, matches: Callable[[Actor], bool]) -> None:
        """Suspend some actors until `release`."""
        self._held_since[name] = self.scheduler.now
        self.scheduler.hold(name, matches)

    def release(self, name: str) -> None:
        """End a hold, or disarm a trap that hasn't been reached."""
        self.traps.pop(name, None)
        if name in self._held_since:
            self.record_disturbance(since=self._held_since.pop(name))
            self.scheduler.release(name)

    def record_disturbance(self, since: float | None = None) -> None:
        """Note that a fault has just ended."""
        now = self.scheduler.tick()
        self.history.disturbances.append(Disturbance(now if since is None else since, now))

    def kill(self, process: Process) -> None:
        """End a process at once."""
        process.is_dead = True
        self.database.disconnect(lambda actor: actor.process is process)
        self.record_disturbance()
        self.on_kill(process)

    def _spring(self, trap: ArmedTrap, call: Call, run: Callable[[], Any]) -> None:
        actor = get_actor()
        step = trap.step
        self.note(f"*** trap {step.name}: {step.effect} {step.when} {call.site}")
        self.counts[step.effect] += 1
        self.record_disturbance()
        self.scheduler.notify(trap.waiters)
        if step.effect == "hold":
            self.hold(step.name, lambda other: other is actor)
            self.scheduler.sleep(0)
        elif step.effect == "freeze":
            self.hold(step.name, lambda other: other.process is actor.process)
            self.scheduler.sleep(0)
        elif step.effect == "kill":
            self.kill(actor.process)
            self.scheduler.sleep(None)
        elif step.effect != "lose_reply":
            if step.effect == "deliver_late" and call.can_be_late:
                network = Process("network", actor.process.index)
                delivery = self.scheduler.spawn(network, "network", run)
                self.hold(step.name, lambda other: other is delivery)
            raise call.error()

    def _end_actor(self, actor: Actor, error: Exception | None) -> None:
        self.database.disconnect(lambda other: other is actor)
        if error is not None:
            self.record_error(error)
