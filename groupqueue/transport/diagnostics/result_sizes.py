"""Estimate how many task results a server has, and how much memory they use."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from groupqueue.core.calls import eviction
from groupqueue.transport.diagnostics import preflight
from groupqueue.transport.redis import RedisTransport

MAX_SCANS = 100
KEYS_PER_SCAN = 1000
# A few large results can use most of the memory, so a small sample would miss them.
MAX_MEASURED_BYTES = 100_000_000
KEYS_PER_CALL = 500

_RESULT_KEY = re.compile(r"(?P<prefix>[^}]*\}):(?P<name>(?:result|task):\w+)", re.ASCII)


class ResultSizes(NamedTuple):
    """The estimated totals of some shards' results."""

    results: int
    size_bytes: float
    is_lower_bound: bool


def estimate_results(transport: RedisTransport, prefixes: Sequence[str]) -> ResultSizes:
    """Measure the results of shards that share a server, extrapolating if it has many keys."""
    client: Any = transport.client_of(prefixes[0])
    names_by_prefix: dict[str, set[str]] = {prefix: set() for prefix in prefixes}
    scanned_keys = 0
    cursor = 0
    for _ in range(MAX_SCANS):
        cursor, keys = client.scan(cursor, count=KEYS_PER_SCAN)
        scanned_keys += len(keys)
        for key in keys:
            match = _RESULT_KEY.fullmatch(key.decode(errors="replace"))
            if match and match["prefix"] in names_by_prefix:
                names_by_prefix[match["prefix"]].add(match["name"])
        if not cursor:
            break
    count = len({name.partition(":")[2] for names in names_by_prefix.values() for name in names})
    size_bytes = sum(
        _measure(transport, prefix, list(names), MAX_MEASURED_BYTES / len(prefixes))
        for prefix, names in names_by_prefix.items()
    )
    if not cursor or not count:
        return ResultSizes(count, size_bytes, is_lower_bound=bool(cursor))
    keyspace: Any = preflight.read_info(client, "keyspace")[0]
    database = keyspace.get(f"db{transport.connection_options.get('db') or 0}")
    if not database:
        return ResultSizes(count, size_bytes, is_lower_bound=True)
    factor = database["keys"] / scanned_keys
    return ResultSizes(round(count * factor), size_bytes * factor, is_lower_bound=False)


def _measure(transport: RedisTransport, prefix: str, names: list[str], max_bytes: float) -> float:
    measured = 0
    size_bytes = 0
    while measured < len(names) and size_bytes < max_bytes:
        call = eviction.measure_results(prefix, names[measured : measured + KEYS_PER_CALL])
        measurement = transport.perform(call)
        measured += measurement.keys
        size_bytes += measurement.size_bytes
    return size_bytes * len(names) / measured if measured else 0.0
