"""Server checks for `doctor`: preflight, plus failed saves, clock, memory, Sentinel and schema."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import redis

from groupqueue.core.calls.worker import SCHEMA_VERSION
from groupqueue.core.keys import get_queue_name
from groupqueue.core.server_memory import parse_memory
from groupqueue.transport.diagnostics import preflight
from groupqueue.transport.diagnostics.preflight import Finding
from groupqueue.transport.diagnostics.result_sizes import estimate_results
from groupqueue.transport.driver.client_cloning import has_sentinels
from groupqueue.transport.error_translation import RESPONSE_ERROR
from groupqueue.transport.redis import RedisTransport

Clock = Callable[[], float]

MAX_CLOCK_SKEW_SECONDS = 5.0
MIN_RESULTS_RATIO = 0.1


def check_queue(queue: str) -> list[Finding]:
    """Run all checks on a queue's servers and return the findings.

    Raises:
        ServerUnavailable: If no server can be reached.
        ServerRefused: If the server rejects the connection.
    """
    return preflight.check_queue(queue, check_transport)


def check_transport(
    transport: RedisTransport,
    prefixes: Sequence[str] = (),
    *,
    clock: Clock = time.time,
    is_durable: bool = False,
) -> list[Finding]:
    """Run all checks on the given shards, or on the transport's shard by default."""
    check = partial(_check_server, clock=clock, show_shard=len(prefixes) > 1, is_durable=is_durable)
    return preflight.check_each_server(transport, prefixes, check)


def _check_server(
    transport: RedisTransport,
    prefixes: Sequence[str],
    *,
    clock: Clock,
    show_shard: bool,
    is_durable: bool,
) -> list[Finding]:
    findings = preflight.check_server(transport, prefixes, is_durable=is_durable)
    if any(finding.id == "permissions" for finding in findings):
        return findings  # The remaining checks could be denied too.
    client = transport.client_of(prefixes[0])

    extra = (
        _check_saving(client, prefixes[0]),
        _check_clock_skew(client, clock),
        _check_memory(transport, prefixes),
        _check_split_protection(client, is_durable=is_durable),
        _check_schema(client, prefixes, show_shard=show_shard),
    )
    return [*findings, *(finding for finding in extra if finding is not None)]


def _check_saving(client: redis.Redis, prefix: str) -> Finding | None:
    try:
        _probe_writes(client, prefix)
    except RESPONSE_ERROR as error:
        if str(error).startswith("MISCONF "):
            return Finding(
                "unavailable",
                "error",
                "the server rejects writes because it can't save its data to disk (MISCONF)",
                "Check the server's log, its free disk space and memory, and the permissions of its"
                " data directory. Until it can save, no messages are delivered, and running workers"
                " can appear to have stopped.",
            )
    return None


def _probe_writes(client: redis.Redis, prefix: str) -> None:
    """Send a command that changes nothing, but that a server rejects while it can't save."""
    try:
        client.ping()
    except RESPONSE_ERROR:  # PING may just be denied, so confirm with a required command.
        client.delete(f"{prefix}:never-stored")


def _check_clock_skew(client: redis.Redis, clock: Clock) -> Finding | None:
    before = clock()
    seconds, microseconds = client.time()
    after = clock()
    server_time = seconds + microseconds / 1_000_000
    # The server read its clock between `before` and `after`, so latency doesn't count as skew.
    skew = server_time - before if server_time < before else max(0.0, server_time - after)
    if abs(skew) <= MAX_CLOCK_SKEW_SECONDS:
        return None
    direction = "ahead of" if skew > 0 else "behind"
    return Finding(
        "clock",
        "warning",
        f"the server's clock is {abs(skew):.0f} seconds {direction} this machine's",
        "Synchronise both clocks with NTP. Otherwise, messages published with an eta may be"
        " delivered early or late.",
    )


def _check_memory(transport: RedisTransport, prefixes: Sequence[str]) -> Finding | None:
    info = preflight.read_info(transport.client_of(prefixes[0]), "memory")[0]
    memory = parse_memory(info)
    if memory is None or not memory.needs_warning:
        return None
    consequence = "publishing will fail at 100%"
    if memory.has_eviction_policy:
        consequence = "at 100%, Redis evicts keys, including the queue's"
    text = f"{memory.ratio:.0%} of maxmemory is used; {consequence}"
    hint = (
        "Increase maxmemory, or check which groups, dead letters or other keys are using the"
        " memory."
    )
    sizes = estimate_results(transport, prefixes)
    is_significant = sizes.size_bytes >= memory.used_bytes * MIN_RESULTS_RATIO
    if sizes.results and (is_significant or sizes.is_lower_bound):
        bound = "at least " if sizes.is_lower_bound else ""
        text += (
            f"; {bound}{sizes.results:,} task results use about {sizes.size_bytes / 1e6:,.1f} MB"
        )
        queue = get_queue_name(prefixes[0])
        hint += (
            " To delete the results of finished tasks now, run `group_queues drop-results"
            f" --older-than 1h --queue {queue}`, with a lower age if necessary. With the queue's"
            " EVICT_RESULTS setting and the noeviction policy, workers do so whenever Redis is"
            " nearly full. Smaller arguments and a lower RESULT_RETENTION only affect new results."
        )
    return Finding("memory", "warning", text, hint)


def _check_split_protection(client: redis.Redis, *, is_durable: bool) -> Finding | None:
    if not has_sentinels(client):
        return None
    info = preflight.read_info(client, "replication")[0]
    # INFO only has this field if both settings are positive. CONFIG GET is often not permitted.
    if not info.get("connected_slaves") or "min_slaves_good_slaves" in info:
        return None
    risk = (
        "those writes are lost after the failover, and a group's messages can be handled out of"
        " order"
    )
    if is_durable:
        risk = (
            "handlers without once=True can run a group's messages on both sides at the same time"
        )
    return Finding(
        "no-min-replicas",
        "warning",
        f"the primary accepts writes without replicas: if a network partition isolates it, {risk}",
        "Set min-replicas-to-write to 1 on every server, and min-replicas-max-lag to fewer seconds"
        " than Sentinel's down-after-milliseconds. Run at least two replicas, or the new primary"
        " will reject writes until the failed server returns.",
    )


def _check_schema(client: Any, prefixes: Sequence[str], *, show_shard: bool) -> Finding | None:
    """Report only the first shard whose schema is too new, to avoid duplicates."""
    for prefix in prefixes:
        if client.type(meta := f"{prefix}:meta") != b"hash":
            continue  # No worker has run yet. A wrong type is reported by the integrity check.
        version = (client.hget(meta, "schema") or b"0").decode(errors="replace")
        if not (version.isdecimal() and int(version) <= SCHEMA_VERSION):
            label = f"shard {prefix}: " if show_shard else ""
            return Finding(
                "schema",
                "error",
                f"{label}the queue's data has schema version {version!r}, but this version of"
                f" groupqueue only supports schema versions up to {SCHEMA_VERSION}",
                "Upgrade groupqueue on this machine to the version that wrote the data.",
            )
    return None
