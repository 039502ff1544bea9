"""Turn a seed into a plan.

Faults at random moments rarely hit anything. A plan therefore consists of *episodes*: each sets a
trap, causes the work that runs into the trap, and lets more happen before the actor continues. A
*profile* concentrates on one feature, and each seed also turns some kinds of events off.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeVar, cast

from proof.simulation import steps
from proof.simulation.steps import (
    ANY,
    RATE_PREFIX,
    TOPIC,
    WHOLE_QUEUE,
    Plan,
    Role,
    Setup,
    Step,
    TaskName,
)
from proof.simulation.violations import REMOVALS

T = TypeVar("T")

MAX_MESSAGES = 8
RETENTION_SECONDS = 10


class Work(NamedTuple):
    """Something that a trap can interrupt."""

    role: Role
    causes: str
    """The events that lead to it, separated by commas, like the sites."""
    sites: str
    """A site that ends in "+" only matches the calls that carry a message's id."""


WORK = {
    "send": Work(
        "sender",
        "enqueue",
        "publish_with,publish_with,publish_with,SELECT outgoing,COMMIT,INSERT kept,restore,*",
    ),
    "resend": Work(
        "relay",
        "enqueue",
        "publish_with,publish_with,INSERT kept,check_kept+,SELECT kept,SELECT outgoing,changes,*",
    ),
    "restore": Work(
        "relay",
        "loss",
        "restore,restore,mark,check_kept,check_kept+,SELECT kept,UPDATE checkpoint,*",
    ),
    "journal": Work(
        "relay", "enqueue,retry", "changes,changes+,DELETE kept,DELETE outgoing,SELECT outgoing+"
    ),
    "mirror": Work(
        "relay",
        "loss,loss,pause,resume",
        "read_controls,read_controls,write_controls,mark,SELECT state,SELECT state,COMMIT",
    ),
    "run": Work("worker", "enqueue", "fetch+,fetch+,INSERT effect,INSERT inbox,COMMIT,*+"),
    "merge": Work(
        "worker", "enqueue", "supersede,supersede,fetch+,INSERT effect,INSERT inbox,COMMIT,*+"
    ),
    "cancel": Work("operator", "cancel", "cancel_message,cancel_message,changes,mark,*,*"),
    "remove": Work("operator", "skip,redrive,purge,purge,drop", "changes,mark,purge,*,*,*"),
    "schedule": Work("operator", "unschedule,reschedule", "cancel,reschedule,changes,*,*"),
    "commit": Work("operator", "unschedule,reschedule,reschedule", "COMMIT"),
    "prune": Work(
        "relay", "jump", "SELECT inbox,SELECT fence,scan_stored,DELETE inbox,DELETE fence"
    ),
    "reshard": Work("operator", "reshard", "pack,unpack,unpack,mark_migrating,layout,*,*"),
}


class Profile(NamedTuple):
    """A kind of world. All fields but the first are lists of words, in which repeats add weight."""

    weights: dict[str, float]
    """How often each event happens. Events with a weight below 2 are off in some plans."""
    work: str
    tasks: str
    behaviours: str
    lost_calls: str
    """The scripts that a failover goes back to."""


_COMMON = {"kill": 0.4, "jump": 0.3, "stall": 1, "crash": 0.5}
PROFILES = {
    "order": Profile(
        {"enqueue": 6, "loss": 3, "retry": 0.5, "rewind": 1.5, **_COMMON},
        "send send resend resend restore restore journal run run",
        "once once plain",
        "ok ok ok slow flaky broken broken declines chains",
        "publish_with publish_with restore check_kept fetch changes",
    ),
    "actions": Profile(
        {"enqueue": 4, "loss": 2, "cancel": 1.9, "skip": 1.9, "purge": 1.5, "redrive": 1.5}
        | {"drop": 0.7, "retry": 0.5, "pause": 0.5, **_COMMON},
        "send resend restore journal run cancel cancel remove remove",
        "once once plain",
        "ok slow broken broken declines",
        "publish_with restore cancel_message skip purge redrive changes",
    ),
    "controls": Profile(
        {
            "enqueue": 1.5,
            "loss": 2,
            "pause": 4,
            "resume": 2,
            "kill": 0.3,
            "jump": 0.2,
            "stall": 0.5,
        },
        "mirror mirror mirror restore",
        "once",
        "ok",
        "pause resume stop start write_controls write_controls",
    ),
    "coalescing": Profile(
        {"enqueue": 7, "loss": 2, "stall": 2.5, "kill": 0.3, "jump": 0.2, "cancel": 0.7},
        "send send resend restore merge merge merge",
        "merge merge_once merge_once",
        "ok ok slow",
        "publish_with publish_with supersede fetch",
    ),
    "delays": Profile(
        {"enqueue": 3, "delay": 3, "loss": 3, "unschedule": 1.5, "reschedule": 2, "cancel": 0.7}
        | _COMMON,
        "send resend restore journal schedule schedule commit commit",
        "once plain timed",
        "ok ok slow broken",
        "publish_with restore cancel reschedule changes",
    ),
    "unordered": Profile(
        {"enqueue": 6, "loss": 3, "cancel": 1, "rewind": 1.5, **_COMMON},
        "send send resend resend restore journal run cancel",
        "ungrouped limited",
        "ok ok slow flaky broken chains",
        "publish_with publish_with restore check_kept fetch changes",
    ),
    "letters": Profile(
        {"enqueue": 4, "skip": 3, "redrive": 3, "loss": 1, "delay": 1.5, "reschedule": 1}
        | {"drop": 0.5, "crash": 0.3, "stall": 1},
        "send journal journal remove remove",
        "abandoning abandoning timed",
        "ok broken broken broken",
        "publish_with restore skip redrive changes",
    ),
    "pruning": Profile(
        {"enqueue": 4, "loss": 3, "jump": 3, "stall": 2, "kill": 0.5},
        "send resend restore journal run run prune prune",
        "once",
        "ok ok ok broken",
        "publish_with restore fetch changes",
    ),
    "shards": Profile(
        {
            "enqueue": 5,
            "loss": 2.5,
            "reshard": 2,
            "pause": 1,
            "resume": 0.5,
            "skip": 1,
            "delay": 1,
            **_COMMON,
        },
        "send resend restore reshard reshard reshard",
        "once once timed",
        "ok slow broken broken",
        "publish_with restore unpack pack",
    ),
}


def generate_plan(seed: int, profile: str = "") -> Plan:
    """Return a seed's plan. By default, consecutive seeds take the profiles in turn."""
    name = profile or list(PROFILES)[seed % len(PROFILES)]
    return _Generator(seed, name).generate()


class _Generator:
    def __init__(self, seed: int, profile: str) -> None:
        rng = self._rng = random.Random(seed)
        self._profile = PROFILES[profile]
        self._weights = {
            event: weight
            for event, weight in self._profile.weights.items()
            if weight >= 2 or rng.random() < 0.6
        }
        self._is_sharded = profile == "shards"
        latency = rng.choice([0, 0.001, 0.001, 0.01, 0.04])
        # Retiring a shard deletes hundreds of names, which takes too long in tiny pages.
        page = 0 if self._is_sharded else rng.choice([0, 0, 2, 3])
        self._setup = Setup(
            workers=2 if profile == "controls" else rng.choice([1, 2, 2]),
            concurrency=rng.choice([1, 1, 2]),
            shards=rng.choice([1, 2]) if self._is_sharded else 1,
            latency=latency,
            seed=seed,
            warmup=rng.choice([0, 1.4, 1.4, 1.4]),
            page=page,
            checking=rng.choice(["cover", "cover", "cover", "mark"]),
            retention=RETENTION_SECONDS if profile == "pruning" else 0,
        )
        # With two shards, "e" and "f" are on the second. With three, "a" and "f" are on the third.
        self._groups = ["e", "f", "a"] if self._is_sharded else ["a", "b"][: rng.choice([1, 1, 2])]
        other = rng.choice([WHOLE_QUEUE, WHOLE_QUEUE, TOPIC, RATE_PREFIX + self._groups[0]])
        self._controls = [*self._groups, other]
        self._task = cast("TaskName", rng.choice(self._profile.tasks.split()))
        self._losses = rng.choice(
            ["flush", "flush", "back", "flush back", "flush back split"]
        ).split()
        self._effects = rng.choice(
            [
                "hold freeze",
                "hold hold freeze freeze kill lose_reply deliver_late",
                "hold freeze kill refuse refuse_all lose_reply deliver_late",
            ]
        ).split()
        self._gaps = rng.choice([[0, 0.01, 0.05, 0.3, 1.2], [0.01, 0.05, 1.2, 1.2, 4.5]])
        self._steps: list[Step] = []
        self._names: list[str] = []
        self._delayed: list[str] = []
        self._releases: dict[str, int] = {}
        """The stalls in force, and how many more events each lasts."""
        self._shard_count = self._setup.shards

    def generate(self) -> Plan:
        for number in range(self._pick([1, 2, 2, 3])):
            self._add_episode(f"t{number}")
        return Plan(self._setup, tuple(self._steps))

    def _add_episode(self, name: str) -> None:
        for _ in range(self._pick([0, 1, 2, 3])):
            needs_message = not self._names and self._weights.get("enqueue", 0) >= 2
            self._add_event("enqueue" if needs_message else "")
        work = WORK[self._pick(self._profile.work.split())]
        if work.role == "operator" and "schedule" in work.causes and not self._delayed:
            self._add_event("delay")
        self._steps.append(self._choose_trap(name, work))
        self._add_event(self._pick(work.causes.split(",")), may_wait=False)
        if work is WORK["commit"] and isinstance(self._steps[-1], steps.Operate):
            self._steps[-1] = replace(self._steps[-1], transaction="commit")
        self._steps.append(steps.Reach(name, 1.5 if work.role == "relay" else 0.5))
        for _ in range(self._pick([0, 0, 1, 1, 2, 3])):
            self._add_event()
        if self._rng.random() < 0.7:
            self._add_event("loss")
            for _ in range(self._pick([0, 0, 1, 2])):
                self._add_event()
        self._steps.append(steps.Release(name))
        self._add_event("wait")
        self._add_event(self._pick(["", "", "loss", "wait"]))

    def _choose_trap(self, name: str, work: Work) -> steps.Trap:
        site = self._pick(work.sites.split(","))
        occurrence = 1
        if site.startswith(ANY):
            occurrence = self._rng.randint(1, 30 if work.role == "relay" else 8)
        elif site.startswith(("SELECT", "check_kept", "write_controls", "changes", "restore")):
            occurrence = self._pick([1, 1, 2, 3])
        return steps.Trap(
            name,
            work.role,
            site.removesuffix("+"),
            message=ANY if site.endswith("+") else "",
            occurrence=occurrence,
            when=self._pick(["before", "before", "after"]),
            effect=cast("steps.Effect", self._pick(self._effects)),
        )

    def _add_event(self, event: str = "", *, may_wait: bool = True) -> None:
        [event] = [event] if event else self._rng.choices(*zip(*self._weights.items(), strict=True))
        for name in list(self._releases):
            self._releases[name] -= 1
            if self._releases[name] < 0:
                del self._releases[name]
                self._steps.append(steps.Release(name))
        if event != "wait":
            self._steps.append(self._choose_step(event))
        if may_wait and (gap := self._pick(self._gaps)):
            self._steps.append(steps.Wait(gap))

    def _choose_step(self, event: str) -> Step:  # noqa: PLR0911 - one for each event
        match event:
            case "enqueue" | "delay" if len(self._names) < MAX_MESSAGES:
                return self._choose_enqueue(is_delayed=event == "delay")
            case "loss" | "enqueue" | "delay":
                return self._choose_loss()
            case "kill":
                return steps.Kill(self._pick([0, 1]))
            case "crash":
                return steps.Crash()
            case "jump":
                return steps.Jump(self._pick([6, 31, 61]))
            case "rewind":
                return steps.Rewind(self._pick([0.1, 2]))
            case "stall":
                name = f"s{len(self._steps)}"
                self._releases[name] = self._rng.randint(1, 4)
                return steps.Stall(name, self._pick(["worker", "worker", "relay"]))
            case _:
                return self._choose_action(cast("steps.ActionName", event))

    def _choose_enqueue(self, *, is_delayed: bool) -> steps.Enqueue:
        count = self._pick([1, 1, 1, 2, 4 if self._setup.page else 1])
        names = [f"m{len(self._names) + index}" for index in range(count)]
        self._names += names
        if is_delayed:
            self._delayed += names
        return steps.Enqueue(
            ",".join(names),
            ",".join(self._pick(self._groups) for _ in names),
            self._task,
            cast("steps.Behaviour", self._pick(self._profile.behaviours.split())),
            delay=self._pick([0.5, 3, 8]) if is_delayed else 0,
            transaction=self._rng.choices(["none", "commit", "rollback"], [10, 10, 1])[0],  # type: ignore[arg-type]
            process=self._pick([0, 1]),
        )

    def _choose_action(self, action: steps.ActionName) -> Step:
        operate = partial(steps.Operate, action, process=self._pick([0, 1]))
        if action in (*REMOVALS, "reschedule") and self._rng.random() < 0.2:
            operate = partial(operate, transaction="commit")
        if action in ("cancel", "unschedule", "reschedule"):
            names = self._names if action == "cancel" else self._delayed
            if not names:
                return self._choose_enqueue(is_delayed=action != "cancel")
            value = self._pick([1, 5, 12]) if action == "reschedule" else 0
            return operate(self._pick(names + names[-1:]), value)
        if action == "reshard":
            # A third count is only allowed after a deploy.
            other = (
                3
                if self._setup.shards == 2 and self._setup.seed % 4 < 2
                else 3 - self._setup.shards
            )
            is_back = self._shard_count != self._setup.shards
            self._shard_count = self._setup.shards if is_back else other
            return operate(value=self._shard_count)
        if action == "redrive" and self._task == "abandoning":  # No other task may lose its place.
            return operate(value=self._pick([0, 0, 1]))
        subjects = self._controls if action in ("pause", "resume") else self._groups
        subject = "" if action in ("redrive", "drop") else self._pick(subjects)
        return operate(subject)

    def _choose_loss(self) -> Step:
        kind = self._pick(self._losses)
        shard = self._pick([0, 1]) if self._is_sharded else 0
        if kind == "flush":
            return steps.Flush(self._pick([shard, steps.ALL_SHARDS]) if self._is_sharded else -1)
        site, count = ANY, self._pick([1, 2, 3, 5, 8, 13, 21, 34])
        if self._rng.random() < 0.4:
            site, count = self._pick(self._profile.lost_calls.split()), self._pick([1, 1, 2])
        if kind == "back":
            return steps.Rollback(site, count, shard)
        if self._rng.random() < 0.3:
            return steps.Heal(self._pick(["old", "new"]))
        return steps.Split(site, count, shard, self._pick(["even", "odd"]))

    def _pick(self, choices: Sequence[T]) -> T:
        return self._rng.choice(choices)
