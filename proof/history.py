"""Read and decode a shard's recorded script calls and its final state."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

import msgpack
import redis

from groupqueue.core import calls
from groupqueue.core.calls import FetchResult
from groupqueue.core.calls.worker.lease_rows import LeaseRow
from groupqueue.core.messages import ID_LENGTH, Envelope, EnvelopeOptions, Lease
from proof.script_tracing import history_key

_PAGE_SIZE = 1000
_UNLIMITED_TURNS = 400
_TURNS_REPLY_INDEX = 8


class Effect(NamedTuple):
    """A recorded write to a list, lock, schedule, dead-letter stream, width or line of retries."""

    command: str
    key: bytes
    """The key without its shard prefix, such as `q:<group>`, `lock:<group>` or `dead`."""
    reply: Any
    arguments: tuple[bytes, ...]
    """The arguments after the key."""


@dataclass(frozen=True, slots=True)
class Operation:
    """A recorded script call."""

    number: int
    """Sequence number within the shard, starting at 1."""
    script: str
    at_us: int
    """The server timestamp at which the script ran."""
    commands: int
    """Number of Redis commands called."""
    args: tuple[bytes, ...]
    reply: Any = None
    error: str = ""
    """The error message, or an empty string if the script returned a reply."""
    effects: tuple[Effect, ...] = ()
    locks: tuple[tuple[bytes, bytes], ...] = ()
    """The group and token of each existing lock that the script read."""

    @property
    def status(self) -> bytes:
        """The status code in the reply of an operator or publish script."""
        has_status = (
            isinstance(self.reply, list) and self.reply and isinstance(self.reply[0], bytes)
        )
        return self.reply[0] if has_status else b""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardState:
    """A snapshot of a shard's data."""

    lists: Mapping[bytes, tuple[bytes, ...]] = field(default_factory=dict)
    """List elements by group. Concurrent groups have one list per in-progress message."""
    locks: Mapping[bytes, int] = field(default_factory=dict)
    """The tokens of leased groups."""
    scheduled: Mapping[str, bytes] = field(default_factory=dict)
    """The stored data of scheduled messages, by id."""
    dead: Mapping[bytes, bytes] = field(default_factory=dict)
    """Dead-lettered elements by stream entry id, oldest first."""


class Settlement(NamedTuple):
    """A settlement sent by a worker, with the status code that the server returned."""

    outcome: str
    group: bytes
    """The group's key. Concurrent groups have one key per in-progress message."""
    token: int
    id: str
    done: int
    """Number of leased messages completed before the one that the outcome applies to."""
    value: bytes
    status: str

    @property
    def note(self) -> bytes:
        """The text after the delay of a retry, crash or release."""
        has_delay = self.outcome in ("retry", "crash", "release")
        return self.value.partition(b" ")[2] if has_delay else b""

    @property
    def is_slow(self) -> bool:
        """Whether this reports a slow failure, whose retry must wait for a turn."""
        return self.note in (b"slow", b"outage slow")


class SentMessage(NamedTuple):
    """A message as it was passed to the publish script."""

    number: int
    """Zero-based position in the publish call."""
    group: bytes
    id: str
    body: bytes
    is_scheduled: bool
    """Whether the message is added to its group at a scheduled time rather than immediately."""
    dedup_key: bytes
    dedup_ms: int
    expires_ms: int | None
    """Time to live, or None if the message never expires."""


# Reading ---------------------------------------------------------------------------------


def read(client: redis.Redis, prefix: str) -> list[Operation]:
    """Read all operations of a shard in execution order."""
    return [decode_operation(packed) for packed in _pages(client, history_key(prefix))]


def get_active_workers(client: redis.Redis, prefix: str, at_us: int) -> set[bytes]:
    """Return the workers that have made a fetch call since the given server time."""
    workers, end = set[bytes](), -1
    while page := client.lrange(history_key(prefix), end - _PAGE_SIZE + 1, end):
        operations = [decode_operation(packed) for packed in page]
        workers |= {
            operation.args[0]
            for operation in operations
            if operation.script == "fetch" and operation.at_us >= at_us and not operation.error
        }
        if operations[0].at_us < at_us or len(page) < _PAGE_SIZE:
            break
        end -= _PAGE_SIZE
    return workers


def decode_operation(packed: bytes) -> Operation:
    """Decode a MessagePack history record."""
    number, script, at_us, commands, args, has_failed, result, effects, locks = _convert_reply(
        msgpack.unpackb(packed, raw=True, strict_map_key=False)
    )
    return Operation(
        number,
        script.decode(),
        at_us,
        commands,
        tuple(args),
        None if has_failed else result,
        result.decode(errors="replace") if has_failed else "",
        tuple(
            Effect(effect[0].decode(), effect[1], effect[2], tuple(effect[3:]))
            for effect in effects
        ),
        tuple(map(tuple, locks)),
    )


def read_state(client: redis.Redis, prefix: str) -> ShardState:
    """Read a shard's current state. The shard must be idle."""
    lists = {
        group: tuple(client.lrange(key, 0, -1)) for group, key in scan_groups(client, prefix, "q:")
    }
    locks = {group: client.get(key) for group, key in scan_groups(client, prefix, "lock:")}
    scheduled = client.hgetall(f"{prefix}:scheduled:data")
    dead = client.xrange(f"{prefix}:dead")
    return ShardState(
        lists={group: elements for group, elements in lists.items() if elements},
        locks={group: int(token) for group, token in locks.items() if token is not None},
        scheduled={name.decode(): data for name, data in scheduled.items()},
        dead={entry: fields[b"element"] for entry, fields in dead},
    )


def _pages(client: redis.Redis, key: str) -> Iterator[bytes]:
    start = 0
    while page := client.lrange(key, start, start + _PAGE_SIZE - 1):
        yield from page
        start += len(page)


def scan_groups(client: redis.Redis, prefix: str, kind: str) -> Iterator[tuple[bytes, bytes]]:
    """Yield `(group, key)` for each key of the given kind, `q:` or `lock:`."""
    start = f"{prefix}:{kind}".encode()
    # Prefixes contain no glob characters, so they need no escaping.
    for key in client.scan_iter(match=start + b"*", count=1000):
        yield key[len(start) :], key


def _convert_reply(value: Any) -> Any:
    """Convert a Lua value as Redis does: floats to int, statuses to bytes and false to None."""
    if isinstance(value, list):
        return [_convert_reply(part) for part in value]
    if isinstance(value, float):
        return int(value)
    if isinstance(value, dict):
        return value.get(b"ok", value)
    return None if value is False else value


# Decoding --------------------------------------------------------------------------------

_decode_fetch_reply = calls.worker.fetch("", "", [], 0, visibility_ms=1).decode
_decode_claim_reply = calls.worker.claim("", "", visibility_ms=1).decode


def decode_fetch(operation: Operation) -> FetchResult:
    """Convert the reply of a settle or claim script to the reply format of `fetch`."""
    if operation.reply is None:
        return FetchResult([], [], -1)
    if operation.script == "fetch":
        return _decode_fetch_reply(operation.reply)
    if operation.script == "claim":
        lease = _decode_claim_reply(operation.reply)
        return FetchResult([], [lease] if lease else [], operation.reply[1])
    if operation.script in ("ack", "nack"):
        return _decode_fetch_reply([operation.reply, [], -1])
    return FetchResult([], [], -1)


def leases(operation: Operation) -> list[Lease]:
    """Return the leases in an operation's reply."""
    return decode_fetch(operation).leases


def get_lease_rows(operation: Operation) -> list[LeaseRow]:
    """Return the undecoded leases in the reply of a fetch or claim."""
    return list(operation.reply[1 if operation.script == "fetch" else 0])


def has_turn_limit(operation: Operation) -> bool:
    """Return whether a call says how many retries of slow failures it accepts."""
    return _get_turns_argument(operation).isdigit()


def get_offered_turns(operation: Operation) -> int:
    """Return how many turns a fetch or claim may use."""
    if has_turn_limit(operation):
        return int(_get_turns_argument(operation))
    return 0 if _get_turns_argument(operation) == b"isolated" else _UNLIMITED_TURNS


def get_reported_turns(operation: Operation) -> int | None:
    """Return how many turns a fetch has used according to its reply, or None if it doesn't say."""
    if len(operation.reply) <= _TURNS_REPLY_INDEX:
        return None
    used, _waiting = operation.reply[_TURNS_REPLY_INDEX]
    return int(used)


def _get_turns_argument(operation: Operation) -> bytes:
    return operation.args[12] if operation.script == "fetch" else b""


def settlements(operation: Operation) -> list[Settlement]:
    """Return an operation's settlements with their status codes."""
    if operation.error:
        return []
    statuses = [settled.word for settled in decode_fetch(operation).settled]
    return [
        Settlement(*row, status)
        for row, status in zip(_settlement_rows(operation), statuses, strict=True)
    ]


def _settlement_rows(operation: Operation) -> Iterator[tuple[str, bytes, int, str, int, bytes]]:
    args = operation.args
    if operation.script in ("ack", "nack"):
        is_ack = operation.script == "ack"
        value = b"" if is_ack else args[3]
        yield "ack" if is_ack else "retry", args[0], int(args[1]), _id(args[2]), int(is_ack), value
    if operation.script == "fetch":
        rest = iter(args[13:])
        for _ in range(int(args[11])):
            header, group, token, message_id = islice(rest, 4)
            outcome, count, _size, _unused, result_ttl, *_ = header.split(b" ") + [b""] * 4
            done = int(count) if count else int(outcome == b"ack")
            value, *_ = (b"",) if outcome == b"ack" else islice(rest, 3)
            if result_ttl:
                _task_id, _task_detail = islice(rest, 2)
            yield outcome.decode(), group, int(token), _id(message_id), done, value


def get_sent_messages(operation: Operation) -> list[SentMessage]:
    """Return the messages passed to a publish operation."""
    args = operation.args
    if operation.script == "publish":
        messages, group = [], b""
        for number, offset in enumerate(range(4, len(args), 3)):
            group = args[offset] or group
            messages.append(
                SentMessage(
                    number, group, _id(args[offset + 1]), args[offset + 2], False, b"", 0, None
                )
            )
        return messages
    if operation.script != "publish_with":
        return []
    messages = []
    for number, offset in enumerate(range(5, 5 + int(args[4]) * 7, 7)):
        group, header, body, dedup_key, dedup_ms = args[offset : offset + 5]
        message_id, _tier, expires_ms, due, hold = header.split(b" ")
        messages.append(
            SentMessage(
                number,
                group,
                _id(message_id),
                body,
                due != b"" and hold == b"0",
                dedup_key,
                int(dedup_ms or 0),
                int(expires_ms) if expires_ms else None,
            )
        )
    return messages


_ENVELOPES_WITH_OPTIONS = [Envelope("0" * ID_LENGTH, "group", 0, b"", EnvelopeOptions())]


def duplicates(operation: Operation) -> dict[int, str]:
    """Map each duplicate's position in the publish call to the id of the original message."""
    if operation.script != "publish_with" or operation.status not in (b"ok", b"repeated"):
        return {}
    return calls.publish.publish("", _ENVELOPES_WITH_OPTIONS, publisher="", sequence=1).decode(
        operation.reply
    )


class Redrive(NamedTuple):
    """The arguments of a redrive."""

    to_front: bool
    last_seen: bytes
    entries: list[bytes]


def parse_redrive(operation: Operation) -> Redrive:
    """Return the arguments of a redrive by name."""
    position, last_seen, _count, *entries = operation.args
    return Redrive(position == b"front", last_seen, entries)


def parse_entry_id(entry: bytes) -> tuple[int, int]:
    """Parse a stream entry id into a sortable tuple."""
    ms, _, number = entry.partition(b"-")
    return int(ms), int(number or 0)


class Scheduled(NamedTuple):
    """A stored scheduled message."""

    group: bytes
    element: bytes


def parse_scheduled(data: bytes) -> Scheduled:
    """Parse a value of the `scheduled:data` hash. See lua/README.md for the format."""
    length = int(data[6:10])
    return Scheduled(data[10 : 10 + length], data[10 + length :])


def get_message_id(element: bytes) -> str:
    """Return the message id of a list element."""
    return _id(element[:ID_LENGTH])


def _id(text: bytes) -> str:
    return text.decode(errors="surrogateescape")
