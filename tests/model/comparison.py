"""Compare every key of a shard with the reference model."""

from __future__ import annotations

import math
from typing import Any

from groupqueue.core.messages import HEADER_LENGTH
from tests.model.invariants import Snapshot, get_message_id, get_scheduled_element, to_text
from tests.model.queue_model import QueueModel
from tests.model.state import DAY_MS, TASK_RESULT, TOLERANCE_MS, Group

BATCH_TTL_FACTOR = 10
"""Minimum lifetime of a batch record, as a multiple of the visibility timeout."""
NO_EXPIRY, FORCED_EXPIRY = b"0" * 13, b"0" * 12 + b"1"
CANCELLED_EXPIRY = b"0" * 12 + b"2"


def compare(model: QueueModel, snapshot: Snapshot) -> None:
    """Assert that a shard matches the model, and copy server-assigned values to the model."""
    assert set(snapshot.ids()) == model.all_ids(), "missing or unexpected messages"
    groups = model.groups
    _compare_elements(model, snapshot)
    lists = {
        key: [_summarize_element(e) for e in elements]
        for key, elements in snapshot.get_family("q:").items()
    }
    assert lists == {key: [_summarize_message(m) for m in g.messages] for key, g in groups.items()}
    locks = {key: int(token) for key, token in snapshot.get_family("lock:").items()}
    assert locks == {key: group.lease.token for key, group in groups.items() if group.lease}
    # A concurrent group keeps its tier even if only its subgroups have messages.
    tiers = {group.name: str(group.tier) for group in groups.values()}
    assert snapshot.hash("prio") == tiers | {key: str(group.tier) for key, group in groups.items()}
    _compare_counters(model, snapshot)
    _compare_evidence_and_results(model, snapshot)
    _compare_scheduled(model, snapshot)
    for group in groups.values():
        [(tier, score)] = snapshot.get_ready_entries(group.key)
        assert tier == group.tier, f"{group} is in tier {tier}"
        _check_score(model, snapshot, group, score)
    _compare_controls(model, snapshot)
    _compare_dead_letters(model, snapshot)
    assert int(snapshot.values.get("fence", 0)) == model.last_token
    _compare_rates(model, snapshot)
    _compare_workers(model, snapshot)


def _compare_elements(model: QueueModel, snapshot: Snapshot) -> None:
    """Check the publish and expiry times in each message header."""
    model.start_ms = model.start_ms or snapshot.now_ms - TOLERANCE_MS / 2
    for element in snapshot.elements():
        published, expires = int(element[32:45]), element[45:HEADER_LENGTH]
        name = get_message_id(element)
        assert model.published.setdefault(name, published) == published, (
            f"the publish time of {name} changed"
        )
        assert model.start_ms < published <= snapshot.now_ms, f"{name} was published at {published}"
        ttl_ms = int(expires) - published
        is_valid = expires in (NO_EXPIRY, FORCED_EXPIRY, CANCELLED_EXPIRY) or ttl_ms in (0, DAY_MS)
        assert is_valid, f"{name} has an unexpected TTL of {ttl_ms} ms"


def _summarize_element(element: bytes) -> tuple[str, bytes, bool]:
    return get_message_id(element), element[HEADER_LENGTH:], element[45:58] != NO_EXPIRY


def _summarize_message(message: Any) -> tuple[str, bytes, bool]:
    return message.id, message.body, bool(message.expires)


def _is_close(due_ms: float, expected: float) -> bool:
    return abs(due_ms - expected) < TOLERANCE_MS


def _compare_counters(model: QueueModel, snapshot: Snapshot) -> None:
    groups = model.groups.items()
    deliveries = {key: str(g.deliveries) for key, g in groups if g.deliveries}
    assert snapshot.hash("attempts") == deliveries, "deliveries"
    failures = {key: count.split()[0] for key, count in snapshot.hash("failures").items()}
    assert failures == {key: str(g.failures) for key, g in groups if g.failures}, "failures"
    errors = {key: g.error for key, g in groups if g.error is not None}
    assert snapshot.hash("errors") == errors
    unhandled = {key: record.split()[1] for key, record in snapshot.hash("unhandled").items()}
    assert unhandled == {key: g.unhandled for key, g in groups if g.unhandled}
    assert {g.head.id + key for key, g in groups if g.is_snoozed} <= set(snapshot.zset("snoozed"))
    holders = {key: group.lease.worker for key, group in groups if group.lease}
    actual = snapshot.hash("holders")
    assert {key: actual.get(key) for key in holders} == holders
    assert set(actual) <= set(model.groups), "an empty group has a lease holder"
    for key in model.batches:
        lease = model.groups[key].lease if key in model.groups else None
        # The duration of an expired lease is unknown, so assume the shortest one.
        ttl_ms = lease.visibility_ms if lease and lease.size > 1 else DAY_MS
        remaining_ms = snapshot.expiries.get(f"batch:{key}", math.inf) - snapshot.now_ms
        assert remaining_ms > BATCH_TTL_FACTOR * ttl_ms - TOLERANCE_MS, (
            f"the batch record of {key!r} expires too soon"
        )
    batches = {key: int(record.split()[0]) for key, record in snapshot.get_family("batch:").items()}
    assert batches == model.batches, f"expected batches {model.batches}, got {batches}"
    counts = {name: str(count) for name, count in model.counts.items() if count}
    assert snapshot.hash("stats") == counts, "statistics"


def _compare_evidence_and_results(model: QueueModel, snapshot: Snapshot) -> None:
    evidence = {key: to_text(record) for key, record in snapshot.get_family("blame:").items()}
    assert evidence == {key: str(record) for key, record in model.evidence.items()}
    results = {}
    for message_id, record in snapshot.get_family("result:").items():
        # Cancelling a leased task records the start of its attempt, after any earlier result.
        ends_with_start = message_id in model.cancelled_tasks and b" RUNNING " in record[-1]
        entry = record[-2] if ends_with_start else record[-1]
        if entry.endswith(b" " + TASK_RESULT):
            results[message_id] = int(entry.split()[0])
    assert results == model.results, "task results"


def _check_score(model: QueueModel, snapshot: Snapshot, group: Group, score: float) -> None:
    """Check that a group's ready-set score matches its state."""
    now, is_parent_paused = snapshot.now_ms, group.name in model.suspensions
    until = now + group.lease.visibility_ms if group.lease else 0
    if group.lease:
        expires_ms = snapshot.expiries[f"lock:{group.key}"]
        assert _is_close(expires_ms, until), (
            f"the lease of {group} ends in {expires_ms - now:.0f} ms"
        )
    if group.key in model.suspensions:
        assert score == float("inf"), f"{group} is paused or halted but due at {score}"
    elif group.lease:
        assert _is_close(score, until), f"{group} is leased but due in {score - now:.0f} ms"
    elif model.is_blocked_by_head(group):
        due_ms = model.due_times[group.head.id]
        slot_was_freed = group.name in model.widths and score < due_ms
        assert score == due_ms or slot_was_freed, f"{group} should be due with its held head"
    elif group.name in model.widths:
        # A concurrent group is rechecked within a minute, unless it is rate-limited.
        assert score < float("inf"), f"{group} is not paused but is never due"
        is_far, has_rate = (
            score > now + DAY_MS - TOLERANCE_MS,
            bool(model.rates or model.rate_usage),
        )
        # A held first message can be dead-lettered only after a subgroup frees its slot.
        awaits_slot = model.is_held(group.head) and bool(model.get_subgroups(group.name))
        assert not is_far or group.is_parked or is_parent_paused or has_rate or awaits_slot
        assert has_rate or score < now + DAY_MS + TOLERANCE_MS, (
            f"{group} is due in {score - now:.0f} ms"
        )
        group.is_parked = is_far
    elif group.is_throttled:
        assert score > now + DAY_MS - TOLERANCE_MS, (
            f"{group} is throttled but due in {score - now:.0f} ms"
        )
    elif group.is_parked:
        assert _is_close(score, now + DAY_MS), f"{group} is parked but due in {score - now:.0f} ms"
    elif score > now:
        assert group.name in model.rate_usage, f"{group} is due in {score - now:.0f} ms"
        group.is_parked = group.is_throttled = True


def _compare_controls(model: QueueModel, snapshot: Snapshot) -> None:
    actual = {}
    for key, record in snapshot.hash("paused").items():
        first, *rest = record.split("\n")
        kind, _, reason = first.split(" ", 2)
        actual[key] = (kind, reason if kind == "halted" else None, bool(rest))
    expected = {
        key: ("paused", None, False)
        if suspension.halted is None
        else ("halted", suspension.halted, suspension.is_paused)
        for key, suspension in model.suspensions.items()
    }
    assert actual == expected
    flags = set(to_text(snapshot.values.get("paused", {}).get(b"", b"")).split())
    expected_flags = {
        "stopped": model.is_stopped,
        "rates": bool(model.rates),
        "doomed": bool(model.failed_groups),
        "wide": bool(model.widths),
    }
    assert flags == {flag for flag, is_on in expected_flags.items() if is_on}
    assert ("stopped" in snapshot.hash("meta")) == model.is_stopped
    failed_groups = {
        name: f"{len(failure.ids)} {failure.head_id}"
        for name, failure in model.failed_groups.items()
    }
    assert snapshot.hash("doomed") == failed_groups
    assert snapshot.hash("wide") == {name: str(width) for name, width in model.widths.items()}
    in_flight = {
        name: {to_text(member): score == 1 for member, score in members}
        for name, members in snapshot.get_family("places:").items()
    }
    for group in model.groups.values():
        if group.is_subgroup and not group.lease and group.name in model.suspensions:
            # In a paused group, an expired lease keeps its slot until a claim examines it.
            group.has_slot &= in_flight[group.name][group.key]
    names = dict.fromkeys(group.name for group in model.groups.values() if group.is_subgroup)
    assert in_flight == {
        name: {subgroup.key: subgroup.has_slot for subgroup in model.get_subgroups(name)}
        for name in names
    }


def _compare_scheduled(model: QueueModel, snapshot: Snapshot) -> None:
    known = model.scheduled | model.held_messages
    scheduled = snapshot.zset("scheduled")
    assert set(scheduled) == set(known)
    for message_id, message in known.items():
        model.due_times[message_id] = due_ms = float(scheduled[message_id])
        remaining_ms = due_ms - snapshot.now_ms
        is_valid = remaining_ms <= 0 if message.is_due else _is_close(remaining_ms, DAY_MS)
        assert is_valid, f"{message} is due in {remaining_ms:.0f} ms"
    data = {
        to_text(name): record for name, record in snapshot.values.get("scheduled:data", {}).items()
    }
    actual = {
        name: _summarize_element(get_scheduled_element(record)) for name, record in data.items()
    }
    assert actual == {
        name: _summarize_message(message) for name, message in model.scheduled.items()
    }
    held_groups = {name: message.group for name, message in model.held_messages.items()}
    assert snapshot.hash("scheduled:held") == held_groups
    dedup = {name: message.dedup_key for name, message in known.items() if message.dedup_key}
    assert snapshot.hash("scheduled:dedup") == dedup
    keys = {
        name: (to_text(record[:32]), to_text(record[32:]))
        for name, record in snapshot.get_family("dedup:").items()
    }
    assert keys == model.dedup
    for name in keys:
        remaining_ms = snapshot.expiries[f"dedup:{name}"] - snapshot.now_ms
        assert _is_close(remaining_ms, DAY_MS), (
            f"dedup key {name!r} expires in {remaining_ms:.0f} ms"
        )


def _compare_dead_letters(model: QueueModel, snapshot: Snapshot) -> None:
    entries = snapshot.dead_letters()
    actual = [
        (
            *_summarize_element(entry["element"]),
            *(to_text(entry[name]) for name in ("group", "reason", "error")),
            *(int(entry[name]) for name in ("tier", "deliveries", "failures")),
            int(entry.get("width", 0)) or None,
        )
        for entry in entries
    ]
    assert actual == [
        (
            *_summarize_message(dead.message),
            dead.group,
            dead.reason,
            dead.error,
            dead.tier,
            dead.deliveries,
            dead.failures,
            dead.width,
        )
        for dead in model.dead
    ]
    for dead, entry in zip(model.dead, entries, strict=True):
        dead.entry = entry["entry"].decode()


def _compare_rates(model: QueueModel, snapshot: Snapshot) -> None:
    actual = {
        to_text(name): to_text(rate) for name, rate in snapshot.values.get("rates", {}).items()
    }
    assert actual == {
        name: "none" if burst is None else f"{DAY_MS}000 {burst}"
        for name, burst in model.rates.items()
    }
    # Each delivery advances the theoretical arrival time by one day.
    used = {
        name: math.ceil((int(record.split()[0]) / 1000 - snapshot.now_ms) / DAY_MS)
        for name, record in snapshot.get_family("tat:").items()
    }
    for name, record in snapshot.get_family("tat:").items():
        arrival_ms, expiry = int(record.split()[0]) / 1000, snapshot.expiries[f"tat:{name}"]
        assert _is_close(expiry, arrival_ms), f"the rate state of {name!r} has the wrong expiry"
    assert used == {name: count for name, count in model.rate_usage.items() if count}


def _compare_workers(model: QueueModel, snapshot: Snapshot) -> None:
    assert set(snapshot.zset("workers")) == set(model.workers)
    actual = {
        name: {to_text(field): to_text(value) for field, value in fields.items()}
        for name, fields in snapshot.get_family("worker:").items()
    }
    assert actual == {name: fields for name, fields in model.workers.items() if fields}
    schema = snapshot.hash("meta").get("schema")
    assert schema == (str(model.version) if model.version else None)
