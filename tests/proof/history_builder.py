"""Build synthetic histories for the checker's tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from proof.checker import Limits, Verdict, check
from proof.event_log import LogEvent
from proof.history import Effect, Operation, ShardState

PREFIX = "gq:{orders:0}"
START_US = 1_700_000_000_000_000
SECOND_US = 1_000_000
A, B, C = (letter * 32 for letter in "abc")


def element(message_id: str, *, expires_ms: int = 0, body: bytes = b"1") -> bytes:
    """Encode a message as a list element."""
    return b"%s%013d%013d%s" % (message_id.encode(), START_US // 1000, expires_ms, body)


class History:
    """A sequence of operations on one shard, half a second apart."""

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
        """Add an operation. Each effect is `(command, key, reply, *arguments)`."""
        self.at_us += SECOND_US // 2
        self.operations.append(
            Operation(
                number or len(self.operations) + 1,
                script,
                self.at_us,
                commands,
                tuple(_bytes(value) for value in args),
                _encode_reply(reply),
                error,
                tuple(
                    Effect(
                        command,
                        key.encode(errors="surrogateescape"),
                        _encode_reply(result),
                        tuple(map(_bytes, rest)),
                    )
                    for command, key, result, *rest in effects
                ),
            )
        )
        return self

    def wait(self, seconds: float) -> History:
        """Advance the clock."""
        self.at_us += int(seconds * SECOND_US)
        return self

    def publish(
        self, *message_ids: str, group: str = "g", depth: int = 0, sequence: int = 1
    ) -> History:
        """Publish to a group that already has `depth` messages."""
        args = ["me", sequence, "fair", "0"]
        for message_id in message_ids:
            args += [group if message_id is message_ids[0] else "", message_id, b"1"]
        elements = [element(message_id) for message_id in message_ids]
        pushed = ("RPUSH", f"q:{group}", depth + len(message_ids), *elements)
        return self.add("publish", tuple(args), ["ok", 1], pushed)

    def claim(
        self,
        message_id: str,
        token: int,
        *,
        group: str = "g",
        deliveries: int = 1,
        failures: str = "0",
        worker: str = "anna",
    ) -> History:
        """Lease a group for 30 seconds, starting at the given message."""
        row = [group, str(token), deliveries, failures, "0", element(message_id)]
        lock = ("SET", f"lock:{group}", "OK", token, "PX", 30_000, "NX")
        return self.add("claim", (worker, 30_000, 0), [[row], -1], lock)

    def ack(self, message_id: str, token: int, *, group: str = "g", left: int = 0) -> History:
        """Acknowledge a group's first message."""
        return self.add(
            "ack",
            (group, token, message_id),
            ["ok", left],
            ("LPOP", f"q:{group}", [element(message_id)], 1),
            ("DEL", f"lock:{group}", 1),
        )

    def publish_with(
        self, message_id: str, *effects: Any, sequence: int = 1, reply: Any = None, **options: Any
    ) -> History:
        """Publish one message to the group "g" with options."""
        values = {"hold": 0, **options}
        header = " ".join(str(values.get(key, "")) for key in ("expires_ms", "due", "hold"))
        extra_args = (values.get(key, "") for key in ("dedup_key", "dedup_ms", "digest", "width"))
        args = ("me", sequence, "fair", 0, 1, "g", f"{message_id} 0 {header}", "1", *extra_args)
        return self.add("publish_with", args, reply or ["ok", 1, []], *effects)

    def schedule(self, message_id: str, data: bytes, sequence: int = 1) -> History:
        """Publish a message with a one-second delay."""
        effect = ("HSET", "scheduled:data", 1, message_id, data)
        return self.publish_with(message_id, effect, sequence=sequence, due="+1000")

    def skip(self, message_id: str, effect: Any) -> History:
        """Dead-letter the group's head with the `skip` script."""
        args = ("g", message_id, f"once {message_id}")
        return self.add("skip", args, ["ok", 0], ("LPOP", "q:g", element(message_id)), effect)

    def start(self, message_id: str, token: int) -> History:
        """Move the head of a concurrent group to a slot and lease it."""
        slot = f"g\udcff{message_id}"
        row = [slot, str(token), 1, "0", "0", element(message_id)]
        popped, pushed = (
            ("LPOP", "q:g", element(message_id)),
            ("RPUSH", f"q:{slot}", 1, element(message_id)),
        )
        lock = ("SET", f"lock:{slot}", "OK", token, "PX", 30_000, "NX")
        return self.add("claim", ("anna", 30_000, 0), [[row], -1], popped, pushed, lock)

    def renew(self, token: int, status: str = "ok", duration_ms: int = 30_000) -> History:
        """Extend the group's lease."""
        effect = ("PEXPIRE", "lock:g", 1, duration_ms)
        return self.add("renew", (30_000, 1, "g", token), [status], effect)

    def nack(self, message_id: str, token: int, *, group: str = "g", left: int = 1) -> History:
        """Report that a group's first message failed."""
        args = (group, token, message_id, 0, "boom")
        return self.add("nack", args, ["ok", left], ("DEL", f"lock:{group}", 1))


def turn(*settlement: Any) -> tuple[Any, ...]:
    """Return the arguments of a `fetch` call with an optional settlement and no claims."""
    details = [""] if len(settlement) > 4 else []
    started = int(bool(settlement))
    return ("anna", 0, 30_000, 0, 0, 1, 0, 0, -1, "", "", started, 0, *settlement, *details)


def dead_letter(
    message_id: str, *, entry: str = "1-0", group: str = "g", reason: str = "skipped"
) -> Any:
    """Return the effect that writes a dead letter."""
    fields = ("group", group, "element", element(message_id), "reason", reason)
    return ("XADD", "dead", entry, "*", *fields)


def check_history(
    history: History,
    *records: LogEvent,
    left: Sequence[str | bytes] = (),
    started: Sequence[str] = (),
    locked: int = 0,
    dead: dict[str, bytes] | None = None,
    scheduled: dict[str, bytes] | None = None,
    audit: Sequence[str] = (),
    **limits: Any,
) -> Verdict:
    """Check a history against a final state and return the verdict.

    The keyword arguments describe the final state. For group "g", `left` lists the remaining
    messages, `started` lists the messages in slots, and `locked` is the lease's token. `dead` holds
    the dead letters by entry id, and `scheduled` holds the scheduled messages by message id.
    """
    elements = tuple(value if isinstance(value, bytes) else element(value) for value in left)
    lists = {
        f"g\udcff{message_id}".encode(errors="surrogateescape"): (element(message_id),)
        for message_id in started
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


def record(event: str, phase: str, *, at_us: int = START_US, **fields: Any) -> LogEvent:
    """Build an event log record."""
    return LogEvent(at_us * 1000, at_us * 1000, 4711, event, phase, fields)


def violated_invariants(verdict: Verdict) -> set[str]:
    """Return the names of the violated invariants."""
    return {finding.split()[0] for finding in verdict.findings}


def _bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode(errors="surrogateescape")


def _encode_reply(value: Any) -> Any:
    """Encode the strings in a reply as bytes, as Redis returns them."""
    if isinstance(value, list):
        return [_encode_reply(part) for part in value]
    return value.encode(errors="surrogateescape") if isinstance(value, str) else value
