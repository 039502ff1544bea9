"""Tests for decoding snapshots, including malformed values."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue.core.inspection.snapshot import Snapshot, snapshot_decoder
from groupqueue.core.messages import from_epoch_ms
from tests.core.script_replies import NOW, group_row, make_reply


def group(name: str = "g", **overrides: Any) -> list[Any]:
    """Return a reply row that describes a due group, with the given overrides."""
    return group_row(group=name.encode(), **overrides)


def decode_snapshot(limit: int = 20, **overrides: Any) -> Snapshot:
    """Decode an empty `inspect` reply, with the given overrides."""
    names = ("tiers", "waiting", "leased", "parked", "held", "workers", "counters", "unhandled")
    lists: dict[str, Any] = {name: [] for name in names}
    numbers = dict.fromkeys(
        ("leases_seen", "halted", "dead_letters", "worker_count", "workers_alive"), 0
    )
    strings = dict.fromkeys(("stopped", "rate", "queue_free_us", "last_token"), b"")
    return snapshot_decoder(limit)(make_reply(now_ms=NOW, **lists | numbers | strings | overrides))


def test_due_group_is_decoded():
    [view] = decode_snapshot(waiting=[group()]).waiting

    assert (view.group, view.tier, view.state, view.depth) == ("g", 2, "due", 3)
    assert (view.token, view.holder, view.deliveries, view.failures) == (None, "", 0, 0)
    assert view.wait_seconds == pytest.approx(0.2965)
    assert view.head_published_at == from_epoch_ms(1796007990000)


def test_leased_group_is_decoded():
    row = group(due=b"1796008021297", token=b"17", left_ms=30_000, holder=b"w", deliveries=b"2")

    [view] = decode_snapshot(leased=[row]).leased

    assert (view.state, view.token, view.lease_left_seconds, view.holder) == ("leased", 17, 30, "w")
    assert view.due_at == from_epoch_ms(1796008021297)


def test_group_that_becomes_due_this_millisecond_has_zero_wait_time():
    [view] = decode_snapshot(waiting=[group(due=b"%d.999" % NOW)]).waiting

    assert (view.state, view.wait_seconds) == ("due", 0)


def test_wait_time_is_measured_from_publish_time_if_due_time_is_zero():
    unknown, known = decode_snapshot(waiting=[group(due=b"0", head=b""), group(due=b"0")]).waiting[
        ::-1
    ]

    assert (known.state, known.wait_seconds) == ("due", pytest.approx(1.297))
    assert known.due_at == from_epoch_ms(1796007990000)
    assert (unknown.state, unknown.wait_seconds) == ("due", 0)


def test_parked_group_is_decoded():
    row = group(due=b"1796008021297", deliveries=b"2", failures=b"2", error="böse".encode())

    [view] = decode_snapshot(parked=[row]).parked

    assert (view.state, view.failures, view.last_error, view.wait_seconds) == (
        "parked",
        2,
        "böse",
        0,
    )


def test_held_group_includes_time_and_reason():
    for record, state, since, reason in [
        (b"paused 1796007991000 data fix", "paused", 1796007991000, "data fix"),
        (b"halted 1796007991000 max_attempts", "halted", 1796007991000, "max_attempts"),
        (b"paused 1796007991000 ", "paused", 1796007991000, ""),
        (b"by hand", "paused", None, ""),
        (b"", "paused", None, ""),
    ]:
        [view] = decode_snapshot(held=[group(due=b"inf", paused=record)]).held

        assert (view.state, view.held_reason, view.due_at) == (state, reason, None)
        assert view.held_since == (since and from_epoch_ms(since))


def test_malformed_group_is_decoded():
    row = group(due=b"", head=b"short", error=b"\xff", token=b"", depth=0)

    [view] = decode_snapshot(leased=[row]).leased

    # Operators need an id to skip the first message, even if the message is corrupt.
    assert (view.head_id, view.head_published_at, view.due_at) == ("short", None, None)
    assert view.last_error == "\N{REPLACEMENT CHARACTER}"


def test_groups_are_sorted_by_due_time_and_limited():
    rows = [group(name, due=str(NOW - wait).encode()) for name, wait in (("b", 50), ("d", 10))]
    rows += [group(name, due=str(NOW - wait).encode()) for name, wait in (("a", 70), ("c", 30))]

    assert [view.group for view in decode_snapshot(limit=3, waiting=rows).waiting] == [
        "a",
        "b",
        "c",
    ]

    rows = [group(name, due=str(NOW + wait).encode()) for name, wait in (("b", 50), ("d", 90))]
    rows += [group(name, due=str(NOW + wait).encode()) for name, wait in (("a", 10), ("c", 70))]

    assert [view.group for view in decode_snapshot(limit=3, parked=rows).parked] == ["a", "b", "c"]


def tier_row(*, due: int, leased: int, held: int) -> list[Any]:
    """Return a script reply row that describes tier 3 with ten groups."""
    states = {"due": due, "leased": leased, "held": held}
    return make_reply(tier=3, groups=10, messages=25, wait_ms=1500, **states)


def test_parked_count_excludes_other_states():
    [tier] = decode_snapshot(tiers=[tier_row(due=4, leased=2, held=1)]).tiers

    assert (tier.tier, tier.groups, tier.due, tier.leased, tier.parked, tier.held) == (
        3,
        10,
        4,
        2,
        3,
        1,
    )
    assert (tier.messages, tier.longest_wait_seconds) == (25, 1.5)

    [tier] = decode_snapshot(tiers=[tier_row(due=9, leased=9, held=0)]).tiers

    assert tier.parked == 0


def test_workers_and_counters_are_decoded():
    snapshot = decode_snapshot(
        workers=[
            make_reply(id=b"w1", seen_ms=b"1796007990297", fields=make_reply(host=b"a", pid=b"7")),
            make_reply(id=b"w2", seen_ms=b"1.8e12", fields=[]),
        ],
        counters=[b"published", b"12", b"acked", b"7"],
    )

    assert snapshot.counters == {"published": 12, "acked": 7}
    first, second = snapshot.workers
    assert (first.id, first.silent_seconds, first.fields) == ("w1", 1.0, {"host": "a", "pid": "7"})
    assert (second.silent_seconds, second.fields) == (0, {})


def test_lease_count_is_marked_incomplete_when_the_scan_limit_is_reached():
    for seen, expected in [(0, True), (1999, True), (2000, False), (2300, False)]:
        assert decode_snapshot(leases_seen=seen).leases_counted_fully is expected


def test_out_of_range_heartbeat_is_clamped():
    for seen in [b"inf", b"-inf", b"1e300"]:
        [worker] = decode_snapshot(workers=[make_reply(id=b"w", seen_ms=seen, fields=[])]).workers

        assert worker.seen_at == from_epoch_ms(float(seen))


def test_oversized_numbers_are_ignored():
    digits = b"9" * 5000
    row = group(due=b"inf", token=digits, paused=b"paused %s why" % digits, deliveries=digits)
    snapshot = decode_snapshot(held=[row], stopped=digits + b" why", counters=[b"acked", digits])

    [view] = snapshot.held
    assert (view.token, view.deliveries, view.held_reason) == (None, 0, "why")
    assert snapshot.counters == {"acked": 0}
    assert snapshot.stopped_reason == "why"
    assert snapshot.stopped_since is not None, "the queue must still be reported as stopped"
