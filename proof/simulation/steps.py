"""The steps of a plan, and its text format.

A plan has one step per line, such as `enqueue messages=m0 task=plain`. Fields that have their
default value are omitted, and `#` starts a comment. The first line may be a `setup`.

Steps never refer to line numbers or to a global count of calls. A *point* is named by the role of
an actor, the call's *site* (a script, or a statement's verb and table) and its occurrence. A plan
therefore keeps its meaning when unrelated code changes.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, Literal, get_args, get_origin, get_type_hints

Role = Literal["sender", "worker", "renewer", "relay", "operator"]
TaskName = Literal[
    "once", "plain", "merge", "merge_once", "equal", "ungrouped", "limited", "timed", "abandoning",
]  # fmt: skip
Behaviour = Literal["ok", "slow", "flaky", "broken", "declines", "chains"]
Effect = Literal["hold", "freeze", "kill", "refuse", "refuse_all", "lose_reply", "deliver_late"]
ActionName = Literal[
    "cancel", "unschedule", "reschedule", "purge", "skip", "redrive", "drop", "retry", "pause",
    "resume", "reshard", "load", "discard",
]  # fmt: skip

ANY = "*"
# With these, and with a group, `pause` and `resume` choose a control; see controls.py.
WHOLE_QUEUE = "*"
TOPIC = "topic"
RATE_PREFIX = "rate:"
ALL_SHARDS = -1
MAX_SHARDS = 3
_POSITIVE_FIELDS = ("workers", "concurrency", "shards", "occurrence", "count")
_GROUP_ACTIONS = ("purge", "skip", "retry", "pause", "resume")
_ACTIONS_WITHOUT_SUBJECT = ("redrive", "drop", "reshard", "load", "discard")


class InvalidPlan(ValueError):
    """A plan's text can't be parsed."""


@dataclass(frozen=True)
class Setup:
    """The size and settings of a world."""

    workers: int = 1
    concurrency: int = 1
    shards: int = 1
    latency: float = 0.0
    """The mean duration of a call. With 0, an actor normally continues until it has to wait."""
    seed: int = 0
    """Determines the latencies, the ids and the product's own random choices."""
    warmup: float = 1.4
    """The time before the first step. By default, the first worker's relay has polled once."""
    page: int = 0
    """Replaces the product's page sizes, so that a few messages fill several pages."""
    retention: float = 0.0
    """Replaces INBOX_RETENTION."""
    checking: Literal["cover", "mark"] = "cover"
    """With `mark`, the relay marks each checked row, as it does on MySQL and SQLite."""
    undurable: int = 0
    """How many of the workers lack DURABLE. Only for saved plans."""


@dataclass(frozen=True)
class Enqueue:
    """Enqueue tasks in a web process. Names and groups are separated by commas."""

    messages: str = "m0"
    groups: str = "a"
    task: TaskName = "once"
    behaviour: Behaviour = "ok"
    delay: float = 0.0
    transaction: Literal["none", "commit", "rollback"] = "none"
    process: int = 0


@dataclass(frozen=True)
class Operate:
    """Perform an operator's action on a message, a group or the queue, in a web process."""

    action: ActionName = "cancel"
    subject: str = ""
    value: int = 0
    """The delay for `reschedule`, the shards for `reshard`, or 1 to `redrive` to the tail."""
    transaction: Literal["none", "commit"] = "none"
    process: int = 0


@dataclass(frozen=True)
class Wait:
    """Let the actors run."""

    seconds: float = 1.0


@dataclass(frozen=True)
class Trap:
    """Interfere with one future call. Occurrences are counted from this step.

    `hold` suspends the calling thread, and `freeze` its whole process, until a `release` step.
    `refuse` fails the call, and `lose_reply` fails it after it has run. `refuse_all` also fails the
    later matching calls, until the `release` step. `deliver_late` fails a call to Redis, which then
    runs it at that step.
    """

    name: str = "t"
    role: Role = "relay"
    site: str = ANY
    message: str = ""
    """Only count the calls that carry this message's id, or with `*` any message's."""
    occurrence: int = 1
    when: Literal["before", "after"] = "before"
    effect: Effect = "hold"


@dataclass(frozen=True)
class Reach:
    """Let the actors run until one has reached a trap, or the time is up."""

    name: str = "t"
    seconds: float = 10.0


@dataclass(frozen=True)
class Stall:
    """Suspend all actors that have a role, until a `release` step."""

    name: str = "s"
    role: Role = "worker"


@dataclass(frozen=True)
class Release:
    """End a stall, or let the actor that has reached a trap continue."""

    name: str = "t"


@dataclass(frozen=True)
class Flush:
    """Delete all data of a shard."""

    shard: int = ALL_SHARDS


@dataclass(frozen=True)
class Rollback:
    """Fail over to a replica that lacks the last `count` calls of a script, and all later calls."""

    site: str = ANY
    count: int = 1
    shard: int = 0


@dataclass(frozen=True)
class Split:
    """Like `Rollback`, but only the even or the odd processes switch to the replica."""

    site: str = ANY
    count: int = 1
    shard: int = 0
    moved: Literal["even", "odd"] = "odd"


@dataclass(frozen=True)
class Heal:
    """End all split brains."""

    survivor: Literal["old", "new"] = "new"


@dataclass(frozen=True)
class Kill:
    """Kill a worker. Another one replaces it."""

    worker: int = 0


@dataclass(frozen=True)
class Crash:
    """Crash PostgreSQL, which ends all sessions and undoes the commits that weren't flushed."""


@dataclass(frozen=True)
class Jump:
    """Let time pass while nothing runs, so that leases and markers expire."""

    seconds: float = 31.0


@dataclass(frozen=True)
class Rewind:
    """Set the clock of Redis back."""

    seconds: float = 1.0


Fault = Flush | Rollback | Split | Heal | Kill | Crash | Jump | Rewind
Step = Enqueue | Operate | Wait | Trap | Reach | Stall | Release | Fault

_KINDS: dict[str, Any] = {kind.__name__.lower(): kind for kind in (Setup, *get_args(Step))}


@dataclass(frozen=True)
class Plan:
    """Everything that determines a run."""

    setup: Setup
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        return "".join(f"{format_step(step)}\n" for step in (self.setup, *self.steps))


def format_step(step: Step | Setup) -> str:
    """Return a step's line."""
    words = [type(step).__name__.lower()]
    for field in fields(step):
        value = getattr(step, field.name)
        if value != field.default:
            text = f'"{value}"' if " " in str(value) else value
            words.append(f"{field.name}={text}")
    return " ".join(words)


def parse_plan(text: str) -> Plan:
    """Return the plan that a text describes, or raise InvalidPlan."""
    parsed: list[Step | Setup] = []
    for number, line in enumerate(text.splitlines(), start=1):
        try:
            if words := shlex.split(line, comments=True):
                step = _parse_step(words)
                _validate_place(step, parsed)
                parsed.append(step)
        except ValueError as error:
            raise InvalidPlan(f"line {number}: {error}") from None
    if not parsed:
        raise InvalidPlan("the plan is empty")
    setup = parsed[0] if isinstance(parsed[0], Setup) else Setup()
    return Plan(setup, tuple(step for step in parsed if not isinstance(step, Setup)))


def _parse_step(words: list[str]) -> Step | Setup:
    kind, *assignments = words
    if kind not in _KINDS:
        raise ValueError(f"unknown step {kind!r}; the steps are {', '.join(_KINDS)}")
    types = get_type_hints(_KINDS[kind])
    values = {}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        if name not in types:
            raise ValueError(f"{kind} has no field {name!r}; its fields are {', '.join(types)}")
        if get_origin(types[name]) is not Literal:
            try:
                values[name] = types[name](value)
            except ValueError:
                expected = "an integer" if types[name] is int else "a number"
                raise ValueError(f"{name} must be {expected}, got {value!r}") from None
        elif value in get_args(types[name]):
            values[name] = value
        else:
            raise ValueError(f"{name} must be one of {get_args(types[name])}, got {value!r}")
    step: Step | Setup = _KINDS[kind](**values)
    _validate(step)
    return step


def _validate(step: Step | Setup) -> None:
    for name, value in vars(step).items():
        if isinstance(value, str) or name == "seed" or step == Flush():
            continue
        lowest = 1 if name in _POSITIVE_FIELDS else 0
        highest = {"shards": MAX_SHARDS, "shard": MAX_SHARDS - 1}.get(name, 100_000)
        if not lowest <= value <= highest:
            raise ValueError(f"{name} must be from {lowest} to {highest}, got {value}")
    if not isinstance(step, Operate):
        return
    if step.action == "reshard" and not 1 <= step.value <= MAX_SHARDS:
        raise ValueError(f"reshard needs a value from 1 to {MAX_SHARDS}, got {step.value}")
    if not step.subject and step.action not in _ACTIONS_WITHOUT_SUBJECT:
        raise ValueError(f"{step.action} needs a subject")


def _validate_place(step: Step | Setup, earlier: Sequence[Step | Setup]) -> None:
    """Check a step against the steps before it."""
    if isinstance(step, Setup) and earlier:
        raise ValueError("only the first step can be a setup")
    requests = [other for other in (*earlier, step) if isinstance(other, Enqueue)]
    names = [name for request in requests for name in request.messages.split(",")]
    if len(set(names)) < len(names):
        raise ValueError("each message needs a name of its own, such as messages=m1")
    if isinstance(step, Operate) and step.action in _GROUP_ACTIONS and step.subject in names:
        raise ValueError(f"{step.action} needs a group, but {step.subject} is a message")
