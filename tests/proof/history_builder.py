"""How does a test write a history down?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from proof.checker import Limits, Verdict, check
from proof.event_log import Record
from proof.history import Effect, Operation, ShardState

PREFIX = "gq:{orders:0}"
START_US = 1_700_000_000_000_000
SECOND_US = 1_000_000
A, B, C = (letter * 32 for letter in "abc")


def element(name: str, *, expires_ms: int = 0, body: bytes = b"1") -> bytes:
    """Return a message as its list holds it."""
    return b"%s%013d%013d%s" % (name.encode(), START_US // 1000, expires_ms, body)


class History:
    """Operations one after the other, half a second apart, on one shard."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.at_us = START_US

    def add(
        self,
        script: str,
        args: tuple[Any, ...],
        reply: Any,
        *effects: tuple[Any, ...],
        commands: int = 20,
        number: int | None = None,
        error: str = "",
    ) -> History:
        """Add an operation; an effect is (command, key, reply, what follows the key ...)."""
        self.at_us += SECOND_US // 2
        self.operations.append(
            Operation(
                number or len(self.operations) + 1,
                script,
                self.at_us,
                commands,
                tuple(_bytes(one) for one in args),
                _sent(reply),
                error,
                tuple(
                    Effect(
                        command,
                        key.encode(errors="surrogateescape"),
                        _sent(told),
                        tuple(map(_bytes, rest)),
                    )
                    for command, key, told, *rest in effects
                ),
            )
        )
        return self

    def wait(self, seconds: float) -> History:
        """Let time pass."""
        self.at_us += int(seconds * SECOND_US)
        return self

    def publish(self, *names: str, group: str = "g", depth: int = 0, sequence: int = 1) -> History:
        """Publish messages to a group that has so many."""
        args = ["me", sequence, "fair", "0"]
        for name in names:
            args += [group if name is names[0] else "", name, b"1"]
        elements = [element(name) for name in names]
        pushed = ("RPUSH", f"q:{group}", depth + len(names), *elements)
        return self.add("publish", tuple(args), ["ok", 1], pushed)

    def claim(
        self,
        name: str,
        token: int,
        *,
        group: str = "g",
        deliveries: int = 1,
        failures: str = "0",
        worker: str = "anna",
    ) -> History:
        """Lease a group, whose head this is, for 30 seconds."""
        row = [group, str(token), deliveries, failures, "0", element(name)]
        lock = ("SET", f"lock:{group}", "OK", token, "PX", 30_000, "NX")
        return self.add("claim", (worker, 30_000, 0), [[row], -1], lock)

    def ack(self, name: str, token: int, *, group: str = "g", left: int = 0) -> History:
        """Finish a group's head."""
        return self.add(
            "ack",
            (group, token, name),
            ["ok", left],
            ("LPOP", f"q:{group}", [element(name)], 1),
            ("DEL", f"lock:{group}", 1),
        )

    def publish_with(
        self, name: str, *effects: Any, sequence: int = 1, reply: Any = None, **options: Any
    ) -> History:
        """Publish one message to the group "g" with options."""
        asked = {"hold": 0, **options}
        terms = " ".join(str(asked.get(one, "")) for one in ("expires_ms", "due", "hold"))
        words = (asked.get(one, "") for one in ("dedup_key", "dedup_ms", "digest", "width"))
        args = ("me", sequence, "fair", 0, 1, "g", f"{name} 0 {terms}", "1", *words)
        return self.add("publish_with", args, reply or ["ok", 1, []], *effects)

    def schedule(self, name: str, noted: bytes, sequence: int = 1) -> History:
        """Publish a message that joins its group in a second."""
        effect = ("HSET", "scheduled:data", 1, name, noted)
        return self.publish_with(name, effect, sequence=sequence, due="+1000")

    def skip(self, name: str, written: Any) -> History:
        """Set the group's head aside, as an operator does."""
        args = ("g", name, f"once {name}")
        return self.add("skip", args, ["ok", 0], ("LPOP", "q:g", element(name)), written)

    def start(self, name: str, token: int) -> History:
        """Lease the head of a wide group, which becomes a group of its own."""
        place = f"g\udcff{name}"
        row = [place, str(token), 1, "0", "0", element(name)]
        popped, pushed = ("LPOP", "q:g", element(name)), ("RPUSH", f"q:{place}", 1, element(name))
        lock = ("SET", f"lock:{place}", "OK", token, "PX", 30_000, "NX")
        return self.add("claim", ("anna", 30_000, 0), [[row], -1], popped, pushed, lock)

    def renew(self, token: int, word: str = "ok", lasts_ms: int = 30_000) -> History:
        """Push the deadline of a group's lease out."""
        effect = ("PEXPIRE", "lock:g", 1, lasts_ms)
        return self.add("renew", (30_000, 1, "g", token), [word], effect)

    def nack(self, name: str, token: int, *, group: str = "g", left: int = 1) -> History:
        """Give a group's head back after a failure."""
        args = (group, token, name, 0, "boom")
        return self.add("nack", args, ["ok", left], ("DEL", f"lock:{group}", 1))


def turn(*settlement: Any) -> tuple[Any, ...]:
    """Return the arguments of a turn that claims nothing, with the words of a settlement."""
    details = [""] if len(settlement) > 4 else []
    started = int(bool(settlement))
    return ("anna", 0, 30_000, 0, 0, 1, 0, 0, -1, "", "", started, *settlement, *details)


def letter(name: str, *, entry: str = "1-0", group: str = "g", reason: str = "skipped") -> Any:
    """Return the effect that writes a dead letter."""
    fields = ("group", group, "element", element(name), "reason", reason)
    return ("XADD", "dead", entry, "*", *fields)


def judged(
    history: History,
    *records: Record,
    left: Sequence[str | bytes] = (),
    started: Sequence[str] = (),
    locked: int = 0,
    dead: dict[str, bytes] | None = None,
    scheduled: dict[str, bytes] | None = None,
    audit: Sequence[str] = (),
    **limits: Any,
) -> Verdict:
    """Return the verdict on a history.

    What the server holds in the end: `left` in the group "g", which is leased under the token
    `locked`, messages of it that were started; dead letters by entry, and what is noted of
    scheduled messages by id.
    """
    elements = tuple(one if isinstance(one, bytes) else element(one) for one in left)
    lists = {
        f"g\udcff{name}".encode(errors="surrogateescape"): (element(name),) for name in started
    }
    if elements:
        lists[b"g"] = elements
    final = ShardState(
        lists=lists,
        locks={b"g": locked} if locked else {},
        scheduled=scheduled or {},
        dead={entry.encode(): element for entry, element in (dead or {}).items()},
    )
    operations = {PREFIX: history.operations}
    return check(operations, records, {PREFIX: final}, Limits(**limits), audit=audit)


def record(event: str, phase: str, *, at_us: int = START_US, **fields: Any) -> Record:
    """Return a line of an actor."""
    return Record(at_us * 1000, at_us * 1000, 4711, event, phase, fields)


def named(verdict: Verdict) -> set[str]:
    """Return which invariants are said to be broken."""
    return {finding.split()[0] for finding in verdict.findings}


def _bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode(errors="surrogateescape")


def _sent(value: Any) -> Any:
    """Return a reply as scripts send it: texts are bytes."""
    if isinstance(value, list):
        return [_sent(part) for part in value]
    return value.encode(errors="surrogateescape") if isinstance(value, str) else value
