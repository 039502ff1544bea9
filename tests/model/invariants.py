"""Take a snapshot of a shard and check the invariants that don't depend on the model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import redis

from groupqueue.core.messages import ID_LENGTH
from tests.model.state import DAY_MS, TOLERANCE_MS

HASHES = (
    "prio", "attempts", "failures", "outages", "errors", "unhandled", "details", "holders",
    "paused", "doomed", "wide", "rates", "scheduled:data", "scheduled:held", "scheduled:dedup",
    "backlog", "stats", "meta",
)  # fmt: skip
# Keys that remain after a shard has drained.
PERMANENT_KEYS = {"backlog", "fence", "stats", "wake", "meta", "log", "jobs", "snoozed"}
EXPIRING_PREFIXES = (
    "batch:",
    "blame:",
    "dedup:",
    "expiries",
    "followed:",
    "gathering:",
    "job:",
    "publisher:",
    "receipt:",
    "redriven:",
    "relay:",
    "result:",
    "resumed:",
    "schedule:",
    "streak:",
    "sweep:",
    "windows:",
    "stats:",
    "task:",
    "links",
    "tasks",
    "tat:",
    "turn:",
    "watched",
    "work:",
    "worker:",
)
MAX_WAKEUPS = 16
# Expected time to live, by key family.
TTL_MS = {
    "blame": 7 * DAY_MS,
    "publisher": 600_000,
    "turn": 600_000,
    "stats": 172_800_000,
    "dedup": DAY_MS,
    "worker": DAY_MS,
}
FIXED_EXPIRY = ("dedup", "stats")
"""Key families whose expiry time may change only when the key's value changes."""


@dataclass
class Snapshot:
    """The values and expiry times of a shard's keys, by unprefixed name."""

    now_ms: float
    values: dict[str, Any]
    expiries: dict[str, int]

    def hash(self, name: str) -> dict[str, str]:
        """Return a decoded hash.

        The field with an empty name, which holds the queue's flags, is omitted.
        """
        fields = {to_text(key): to_text(value) for key, value in self.values.get(name, {}).items()}
        fields.pop("", None)
        return fields

    def get_family(self, family: str) -> dict[str, Any]:
        """Return the values of all keys with the prefix `family`, keyed by the rest of the name."""
        return {
            name.removeprefix(family): value
            for name, value in self.values.items()
            if name.startswith(family)
        }

    def get_ready_entries(self, key: str) -> list[tuple[int, float]]:
        """Return (tier, score) for each ready set that contains the group."""
        entries = [(tier, self.zset(f"ready:{tier}").get(key)) for tier in range(5)]
        return [(tier, score) for tier, score in entries if score is not None]

    def zset(self, name: str) -> dict[str, float]:
        """Return a sorted set."""
        return {to_text(member): score for member, score in self.values.get(name, ())}

    def ids(self) -> list[str]:
        """Return the ids of all stored messages."""
        return [get_message_id(element) for element in self.elements()]

    def elements(self) -> list[bytes]:
        """Return all queued, scheduled and dead-lettered messages."""
        elements = [element for elements in self.get_family("q:").values() for element in elements]
        elements += [
            get_scheduled_element(record)
            for record in self.values.get("scheduled:data", {}).values()
        ]
        return elements + [dead_letter["element"] for dead_letter in self.dead_letters()]

    def dead_letters(self) -> list[dict[str, bytes]]:
        """Return the dead letters with their stream entry ids, oldest first."""
        return [
            {"entry": entry, **{to_text(name): value for name, value in fields.items()}}
            for entry, fields in self.values.get("dead", ())
        ]


def to_text(data: bytes) -> str:
    """Decode a key or value, preserving the invalid UTF-8 in subgroup names."""
    return data.decode(errors="surrogateescape")


def get_message_id(element: bytes) -> str:
    """Return the id of a stored message."""
    return element[:ID_LENGTH].decode()


def get_scheduled_element(record: bytes) -> bytes:
    """Extract the message from a `scheduled:data` record."""
    return record[10 + int(record[6:10]) :]


# A script makes the snapshot atomic and needs only one round trip.
_SNAPSHOT_SCRIPT = """
local READ = {
  string = function(key) return redis.call("GET", key) end,
  list = function(key) return redis.call("LRANGE", key, 0, -1) end,
  hash = function(key) return redis.call("HGETALL", key) end,
  zset = function(key) return redis.call("ZRANGE", key, 0, -1, "WITHSCORES") end,
  stream = function(key) return redis.call("XRANGE", key, "-", "+") end,
}
local rows = {}
for number, key in ipairs(redis.call("KEYS", "*")) do
  local kind = redis.call("TYPE", key).ok
  rows[number] = { key, kind, READ[kind](key), redis.call("PEXPIRETIME", key) }
end
return { redis.call("TIME"), rows }
"""


def take_snapshot(client: redis.Redis, prefix: str) -> Snapshot:
    """Read every key on the server, which must contain only this shard."""
    (seconds, microseconds), keys = client.eval(_SNAPSHOT_SCRIPT, 0)
    values, expiries = {}, {}
    for key, kind, value, expiry in sorted(keys):
        name = to_text(key).removeprefix(prefix + ":")
        values[name], expiries[name] = _PARSERS[kind](value), expiry
    return Snapshot(int(seconds) * 1000 + int(microseconds) / 1000, values, expiries)


def _pairs(flat: list[Any]) -> list[tuple[Any, Any]]:
    return list(zip(flat[::2], flat[1::2], strict=True))


_PARSERS: Mapping[bytes, Callable[[Any], Any]] = {
    b"string": lambda value: value,
    b"list": lambda value: value,
    b"hash": lambda value: dict(_pairs(value)),
    b"zset": lambda value: [(member, float(score)) for member, score in _pairs(value)],
    b"stream": lambda value: [(entry, dict(_pairs(fields))) for entry, fields in value],
}


# Invariants


def check_invariants(snapshot: Snapshot) -> None:
    """Check the invariants that apply to a single snapshot."""
    lists, locks = snapshot.get_family("q:"), snapshot.get_family("lock:")
    _check_names(snapshot)
    backlog = dict.fromkeys(range(5), 0)
    for key, elements in lists.items():
        entries = snapshot.get_ready_entries(key)
        assert len(entries) == 1, f"{key!r} must be in exactly one ready set, got {entries}"
        [(tier, score)] = entries
        backlog[tier] += len(elements)
        if key in locks:
            deadline = snapshot.expiries[f"lock:{key}"]
            assert score == float("inf") or abs(score - deadline) < TOLERANCE_MS, (
                f"the score of {key!r} is not its lease deadline"
            )
    for tier in range(5):
        unexpected = set(snapshot.zset(f"ready:{tier}")) - set(lists)
        assert not unexpected, f"empty groups in ready set {tier}: {unexpected}"
    assert set(locks) <= set(lists), "an empty group is locked"
    counted = {int(tier): int(number) for tier, number in snapshot.hash("backlog").items()}
    assert dict.fromkeys(range(5), 0) | counted == backlog, "backlog"
    _check_counts(snapshot)
    ids = snapshot.ids()
    assert len(ids) == len(set(ids)), "a message is stored twice"
    assert len(snapshot.values.get("wake", ())) <= MAX_WAKEUPS
    for name, expiry in snapshot.expiries.items():
        is_expiring = name.startswith((*EXPIRING_PREFIXES, "lock:"))
        assert (expiry > 0) == is_expiring, f"{name} expires at {expiry}"


def check_expiries(before: Snapshot, snapshot: Snapshot) -> None:
    """Check the TTL of each key whose expiry has changed since the previous snapshot."""
    for name, expiry in snapshot.expiries.items():
        kind = name.partition(":")[0]
        ttl_ms = TTL_MS.get(kind)
        if ttl_ms is None or expiry == before.expiries.get(name):
            continue
        # Use the snapshot times as bounds, because some TTLs are shorter than TOLERANCE_MS.
        earliest, latest = before.now_ms + ttl_ms - 1, snapshot.now_ms + ttl_ms + 1
        assert earliest < expiry < latest, f"{name} expires in {expiry - snapshot.now_ms:.0f} ms"
        is_new = snapshot.values[name] != before.values.get(name)
        assert is_new or kind not in FIXED_EXPIRY, f"the expiry of {name} was extended"


def _check_counts(snapshot: Snapshot) -> None:
    """Assert that the per-minute counters add up to the totals."""
    sums: Counter[str] = Counter()
    for counters in snapshot.get_family("stats:").values():
        sums.update({to_text(name): int(number) for name, number in counters.items()})
    total = {name: int(number) for name, number in snapshot.hash("stats").items()}
    assert dict(sums) == total, "the counters per minute do not add up"
    assert min(total.values(), default=1) > 0


def _check_names(snapshot: Snapshot) -> None:
    known = {
        *HASHES,
        *PERMANENT_KEYS,
        "scheduled",
        "dead",
        "workers",
        *(f"ready:{tier}" for tier in range(5)),
    }
    families = (*EXPIRING_PREFIXES, "q:", "lock:", "places:", "relayed:")
    unexpected = [
        name for name in snapshot.values if name not in known and not name.startswith(families)
    ]
    assert not unexpected, f"unknown keys: {unexpected}"


def check_drained(snapshot: Snapshot) -> None:
    """Assert that a drained shard has no unexpected persistent keys."""
    leaked = {name for name, value in snapshot.values.items() if value}  # a stream may be empty
    leaked = {
        name
        for name in leaked
        if name not in PERMANENT_KEYS and not name.startswith((*EXPIRING_PREFIXES, "relayed:"))
    }
    assert not leaked, f"leaked keys: {leaked}"
