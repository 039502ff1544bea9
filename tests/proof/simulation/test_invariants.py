"""Tests that the simulator's audits report each kind of inconsistency, and nothing else."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from proof.simulation import invariants
from proof.simulation.history import Action, History, Loss
from proof.simulation.servers import EPOCH
from proof.simulation.stores import Contents, KeptRow, Stored, Tables
from tests.proof.simulation.histories import action, history, message

FIRST = Stored("id0", "a")
SECOND = Stored("id1", "a")
ROWS = [KeptRow("id0", "a", 10, 1, 0, 0), KeptRow("id1", "a", 20, 2, 0, 0)]
TABLES = Tables(kept=ROWS, check_number=7, checkpoint_tokens={"covered": "7 1"})
SHARD = Contents([FIRST, SECOND], {"id0": 10, "id1": 20}, checkpoint_tokens="token")
EMPTY_SHARD = {"messages": [], "positions": {}}


def build_history(*events: Any, runs: tuple[float, ...] = ()) -> History:
    return history(message("m0", 1, *runs, id="id0"), message("m1", 2, id="id1"), *events)


def audit(events: History | None = None, tables: Any = None, shard: Any = None) -> list[str]:
    events = events or build_history()
    tables = replace(TABLES, **tables or {})
    shard = replace(SHARD, **shard or {})
    return [
        *invariants.check_tables(events, tables),
        *invariants.check_shard(events, tables, shard),
        *invariants.check_checkpoint(events, tables, shard, "token"),
    ]


def compare(
    before: list[Stored],
    after: list[Stored],
    events: History | None = None,
    *,
    is_paged: bool = False,
    **contents: Any,
) -> list[str]:
    ids = {stored.id for stored in before}
    return list(
        invariants.compare_restored(
            events or build_history(),
            ids,
            Contents(before, **contents),
            Contents(after),
            now_ms=5000,
            is_paged=is_paged,
        )
    )


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"tables": {"kept": ROWS[1:]}}, "row of m0 was deleted"),
        ({"events": build_history(runs=(3,))}, "no inbox record"),
        (
            {"tables": {"kept": [ROWS[0], ROWS[1]._replace(position=10)]}},
            "m1 isn't kept behind m0",
        ),
        ({"shard": {"messages": [FIRST]}}, "the id of m1, but not the message"),
        ({"shard": {"positions": {"id0": 10}}}, "m1, which has a row, but not its id"),
        ({"shard": {"messages": [FIRST, SECOND, FIRST]}}, "m0 twice"),
        (
            {"shard": {"messages": [SECOND], "positions": {"id1": 20}, "checkpoint_tokens": ""}},
            "m1 in its place, but lacks m0",
        ),
        ({"shard": EMPTY_SHARD}, "m0 counts as checked"),
    ],
)
def test_broken_invariant_is_reported(changes: dict[str, Any], expected: str) -> None:
    [text] = audit(**changes)

    assert expected in text


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"events": replace(build_history(), is_durable=False), "tables": {"kept": ROWS[1:]}},
        {"shard": EMPTY_SHARD | {"checkpoint_tokens": "older"}},
        {"shard": EMPTY_SHARD, "tables": {"check_number": 8}},
        {"events": build_history(runs=(3,)), "tables": {"inbox": ["id0"]}},
        {
            "events": build_history(action("cancel", 3)),
            "tables": {"kept": ROWS[1:]},
            "shard": {"messages": [SECOND]},
        },
    ],
)
def test_valid_state_is_accepted(changes: dict[str, Any]) -> None:
    assert audit(**changes) == []


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ([FIRST], "omit m1"),
        ([SECOND, FIRST], "order m0, m1 to m1, m0"),
        ([FIRST, SECOND._replace(due_ms=5001)], "due_ms of m1"),
        ([FIRST, SECOND._replace(dead={"reason": "skipped"})], "dead of m1"),
        ([FIRST, SECOND._replace(expires_ms=1001)], "expires_ms of m1"),
    ],
)
def test_restore_that_changes_a_message_is_reported(after: list[Stored], expected: str) -> None:
    [text] = compare([FIRST, SECOND], after)

    assert expected in text


def test_restore_may_promote_a_due_message_and_pass_one_in_flight() -> None:
    redriven = SECOND._replace(order="1")

    assert compare([FIRST, SECOND._replace(due_ms=5000)], [FIRST, SECOND]) == []
    assert compare([FIRST, redriven], [redriven, FIRST]) == []


def test_rows_are_only_compared_without_a_later_loss_or_unapplied_changes() -> None:
    list_ids = invariants.list_settled_ids

    assert list_ids(build_history(), TABLES, SHARD) == {"id0", "id1"}
    assert list_ids(build_history(Loss(1.5)), TABLES, SHARD) == {"id1"}
    assert list_ids(build_history(), TABLES, replace(SHARD, has_changes=True)) == set()


def assert_exempt(events: History, found: list[str], name: str, *, is_inside: bool) -> None:
    assert (len(found), events.audit_exemptions) == ((0, {name}) if is_inside else (1, set()))


@pytest.mark.parametrize(("lost_at", "is_inside"), [(3.1, True), (2.9, False)])
def test_second_copy_needs_a_loss_since_resharding(lost_at: float, *, is_inside: bool) -> None:
    events = build_history(action("reshard", 3), Loss(lost_at))

    found = audit(events, shard={"messages": [FIRST, SECOND, FIRST]})

    assert_exempt(events, found, "second copy after resharding", is_inside=is_inside)


@pytest.mark.parametrize(
    ("lost_at", "until", "is_inside"),
    [(1.6, 2.5, True), (1.4, 2.5, False), (2.1, 2.5, False), (1.6, 1.9, False)],
)
def test_dropped_key_needs_a_loss_during_resharding(
    lost_at: float, until: float, *, is_inside: bool
) -> None:
    events = build_history(action("reshard", 1.5, until=until), Loss(lost_at))

    found = compare([SECOND], [SECOND._replace(dedup_keys=frozenset({("k", "id1")}))], events)

    assert_exempt(events, found, "dedup key dropped by resharding", is_inside=is_inside)


@pytest.mark.parametrize(("died_ms", "is_inside"), [(3000, True), (3001, False)])
def test_time_only_shifts_as_far_as_the_clock(died_ms: int, *, is_inside: bool) -> None:
    events = replace(build_history(), rewound_seconds=2)

    found = compare([FIRST._replace(died_ms=died_ms)], [FIRST], events)

    assert_exempt(events, found, "time from a clock that went back", is_inside=is_inside)


@pytest.mark.parametrize(("due_at", "is_inside"), [(3.0009, True), (3.0011, False)])
def test_tie_needs_the_same_millisecond(due_at: float, *, is_inside: bool) -> None:
    events = history(
        message("m0", 1, id="id1", due_at=3), message("m1", 2, id="id0", due_at=due_at)
    )

    found = compare([FIRST, SECOND], [SECOND, FIRST], events)

    assert_exempt(events, found, "tie of due times", is_inside=is_inside)


@pytest.mark.parametrize(
    ("began_at", "due_at", "is_inside"),
    [(4.0005, 0, True), (4.0015, 0, False), (3.9995, 0, False), (4.0005, 4.0015, False)],
)
def test_rescheduled_message_only_passes_within_a_millisecond(
    began_at: float, due_at: float, *, is_inside: bool
) -> None:
    change = Action("reschedule", began_at, ["m1"], last_call_at=began_at + 0.0001, due_at=due_at)
    events = build_history(change)
    positions = {"id0": round((EPOCH + 4) * 1_000_000)}

    found = compare([FIRST, SECOND], [SECOND, FIRST], events, positions=positions)

    assert_exempt(events, found, "rescheduled in the same millisecond", is_inside=is_inside)


@pytest.mark.parametrize(
    ("due_at", "replaced_id", "is_inside"),
    [(3.9, "id0", True), (4.1, "id0", False), (0, "id0", False), (3.9, "id1", False)],
)
def test_only_a_due_message_passes_a_new_position(
    due_at: float, replaced_id: str, *, is_inside: bool
) -> None:
    events = build_history()
    events.messages["m1"].due_at = due_at
    positions = {replaced_id: round((EPOCH + 4) * 1_000_000)}

    found = compare([FIRST, SECOND], [SECOND, FIRST], events, replaced_positions=positions)

    assert_exempt(events, found, "delayed message ahead of a new position", is_inside=is_inside)


@pytest.mark.parametrize(
    ("committed_at", "is_paged", "is_inside"),
    [(2.1, True, True), (1.9, True, False), (2.1, False, False)],
)
def test_swap_needs_pages_and_an_overlap(
    committed_at: float, *, is_paged: bool, is_inside: bool
) -> None:
    events = build_history()
    events.messages["m0"].committed_at = committed_at

    found = compare([SECOND, FIRST], [FIRST, SECOND], events, is_paged=is_paged)

    assert_exempt(events, found, "overlapping transactions across pages", is_inside=is_inside)


@pytest.mark.parametrize(
    ("committed_at", "transaction", "is_inside"), [(2.1, 1, True), (1.9, 1, False), (2.1, 2, False)]
)
def test_swap_without_pages_must_follow_the_commits(
    committed_at: float, transaction: float, *, is_inside: bool
) -> None:
    events = build_history()
    events.messages["m0"].committed_at = committed_at
    events.messages["m0"].transaction = transaction

    found = compare([FIRST, SECOND], [SECOND, FIRST], events)

    assert_exempt(events, found, "overlapping transactions in commit order", is_inside=is_inside)


@pytest.mark.parametrize(("order", "is_inside"), [("5", True), ("", False)])
def test_only_a_redriven_message_passes_the_head(order: str, *, is_inside: bool) -> None:
    events = build_history()
    second = SECOND._replace(order=order)

    found = compare([FIRST, second], [second, FIRST], events)

    assert_exempt(events, found, "redriven behind a lease", is_inside=is_inside)
