"""`python -m benchmarks.guard`: does an operation need more scripts, commands or bytes than before?

Times depend on the machine; these numbers do not. They are compared with `guard.json`, which is
committed with the code (`--update`). So a review shows a cost that grows.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.metrics import BODY, VISIBILITY_SECONDS, drain
from benchmarks.server import Meter, Server
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.transport.redis import RedisTransport

BASELINE = Path(__file__).parent / "guard.json"
# Bytes vary a little with the digits of moments and counts.
TOLERANCE = 0.01
GROUPS = 200
MESSAGES = 1600
# Once a minute the scripts call a few commands more.
SLACK = 4 / MESSAGES
# The statistics of the bytes are sent as well, and their numbers grow by a few digits.
BYTES_SLACK = 64 / MESSAGES

Costs = dict[str, dict[str, float]]
Work = Callable[[RedisTransport], Any]


def main(arguments: Sequence[str] | None = None) -> int:
    """Count, compare and say what has grown; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.guard", description=__doc__)
    parser.add_argument("--update", action="store_true", help="write the baseline anew")
    options = parser.parse_args(arguments)
    counted = count_all()
    if options.update:
        BASELINE.write_text(json.dumps(counted, indent=2) + "\n")
        print(f"{len(counted)} operations written to {BASELINE.name}")
        return 0
    grown, shrunk = compare(json.loads(BASELINE.read_text()), counted)
    for line in shrunk:
        print(f"cheaper: {line}; --update notes it")
    for line in grown:
        print(f"dearer: {line}", file=sys.stderr)
    if not grown:
        print(f"{len(counted)} operations cost no more than the baseline says")
    return 1 if grown else 0


def compare(baseline: Mapping[str, Any], counted: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return what costs more than the baseline says, or is not in it, and what costs less."""
    grown, shrunk = [], []
    for operation in sorted({*baseline, *counted}):
        before, now = baseline.get(operation), counted.get(operation)
        if before is None or now is None:
            grown.append(f"{operation}: only {'counted' if now else 'in the baseline'}")
            continue
        for name in before:
            line = f"{operation}: {name} {before[name]:g} before, {now[name]:g} now"
            slack = BYTES_SLACK if name.startswith("bytes") else SLACK
            allowed = before[name] * TOLERANCE + slack
            if now[name] > before[name] + allowed:
                grown.append(line)
            elif now[name] < before[name] - allowed:
                shrunk.append(line)
    return grown, shrunk


def count_all() -> Costs:
    """Return what each operation costs per message, on a server of its own."""
    with (
        tempfile.TemporaryDirectory(prefix="groupqueue-guard-") as folder,
        Server("valkey", "tcp", Path(folder)) as server,
    ):
        return {name: _count(server, fill, work) for name, (fill, work) in OPERATIONS.items()}


def _count(server: Server, fill: Work, work: Work) -> dict[str, float]:
    with server.client() as client:
        transport = RedisTransport(client, "gq:{guard:0}")
        meter = Meter(client)
        for _ in range(2):  # The first time it loads scripts and opens connections as well.
            client.flushdb()
            prepared = fill(transport)
            meter.reset()
            first, before = _bytes(client), _bytes(client)
            work(prepared)
            after = _bytes(client)
            cost = meter.read()
        transport.close()
    # Reading the statistics costs bytes as well: as many as between the first two readings.
    to_server, from_server = (
        round((end - start - (start - earlier)) / MESSAGES, 2)
        for earlier, start, end in zip(first, before, after, strict=True)
    )
    return {
        "scripts": round(cost.sent / MESSAGES, 4),
        "commands": round(cost.called / MESSAGES, 3),
        "bytes_to_server": to_server,
        "bytes_from_server": from_server,
    }


def _bytes(client: Any) -> tuple[int, int]:
    stats = client.info("stats")
    return stats["total_net_input_bytes"], stats["total_net_output_bytes"]


def _envelopes(groups: int = GROUPS, options: EnvelopeOptions | None = None) -> list[Envelope]:
    return [
        Envelope(f"{number:032x}", f"group-{number % groups:07d}", 0, BODY, options)
        for number in range(MESSAGES)
    ]


# What each operation needs before it, and the operations -----------------------------------


def _empty(transport: RedisTransport) -> RedisTransport:
    return transport


def _filled(transport: RedisTransport, groups: int = GROUPS) -> RedisTransport:
    _publish_by(500, transport, groups=groups)
    return transport


def _publish_by(
    size: int,
    transport: RedisTransport,
    *,
    groups: int = GROUPS,
    options: EnvelopeOptions | None = None,
) -> None:
    envelopes = _envelopes(groups, options)
    for start in range(0, MESSAGES, size):
        transport.publish_envelopes(envelopes[start : start + size])


def _claims_and_acks(transport: RedisTransport) -> None:
    while lease := transport.claim("guard:1:abcd", VISIBILITY_SECONDS):
        transport.ack(lease)


def _claims_and_nacks(transport: RedisTransport) -> None:
    for _ in range(MESSAGES):
        lease = transport.claim("guard:1:abcd", VISIBILITY_SECONDS)
        assert lease is not None
        transport.nack(lease, error="boom")


OPERATIONS: dict[str, tuple[Work, Work]] = {
    "publish_one": (_empty, lambda t: _publish_by(1, t)),
    "publish_by_100": (_empty, lambda t: _publish_by(100, t)),
    "publish_by_100_of_one_group": (_empty, lambda t: _publish_by(100, t, groups=1)),
    "publish_by_100_with_options": (
        _empty,
        lambda t: _publish_by(100, t, options=EnvelopeOptions(expires_ms=3_600_000)),
    ),
    "schedule_by_100": (
        _empty,
        lambda t: _publish_by(100, t, options=EnvelopeOptions(due="+3600000")),
    ),
    "turn_of_1": (_filled, lambda t: drain(t, MESSAGES)),
    "turn_of_16": (_filled, lambda t: drain(t, MESSAGES, want=16)),
    "turn_of_64": (_filled, lambda t: drain(t, MESSAGES, want=64)),
    "turn_of_16_in_batches_of_32": (
        lambda t: _filled(t, groups=16),
        lambda t: drain(t, MESSAGES, want=16, batch=32),
    ),
    "claim_then_ack": (_filled, _claims_and_acks),
    "claim_then_nack": (_filled, _claims_and_nacks),
}


if __name__ == "__main__":
    sys.exit(main())
