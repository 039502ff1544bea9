"""Tests that a process which has read an outdated page of the journal does no harm."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
import redis

from groupqueue import get_queue, publish
from groupqueue.core import calls
from groupqueue.core.calls.durable import Change
from groupqueue.outbox.durable import journal, state
from groupqueue.outbox.durable.journal_copies import JournalCopy
from groupqueue.outbox.durable.rows import KeptRows
from groupqueue.transport.flows import perform_flow
from tests.durable.conftest import ALL_DATABASES, relay


def build_change(number: int) -> Change:
    return Change(b"S%016d%032x1" % (number, number))


def append(client: redis.Redis, *entries: Change) -> None:
    database = KeptRows("default", "default").database
    client.rpush(f"{get_queue().prefix}:changes:{database}", *entries)


def remove(applied: list[Change], deferred: list[Change]) -> list[Any]:
    """Remove a page as the relay does, and return the next one."""
    database = KeptRows("default", "default").database
    ids = [change.message_id for change in deferred]
    call = calls.durable.changes(get_queue().prefix, database, applied, ids)
    return list(get_queue().perform(call).entries)


def test_page_with_the_same_ends_is_not_removed(default_client: redis.Redis) -> None:
    first, applied, last, unread = map(build_change, range(4))
    append(default_client, first, applied, last)
    stalled_page = remove([], [])
    remove([first], deferred=[first])
    append(default_client, unread)
    assert remove([applied, last], deferred=[last]) == [first, unread, last]

    assert remove(stalled_page, deferred=[first, last]) == [first, unread, last]


def test_copy_misses_no_entry_that_moves_ahead_of_a_deferred_one(
    default_client: redis.Redis,
) -> None:
    entries = [build_change(number) for number in range(999)]
    append(default_client, *entries)
    flow = journal.read_journal(KeptRows("default", "default"), get_queue().prefix)

    def perform_after_the_relay(call: Any) -> Any:
        made.append(call)
        if len(made) == 2:  # The first page's last entry returns to the same index.
            remove(entries[:500], deferred=[entries[499]])
        return get_queue().perform(call)

    made: list[Any] = []
    assert perform_flow(flow, perform_after_the_relay) == entries


@ALL_DATABASES
@pytest.mark.parametrize("outdated_head_id", ["", "first"])
def test_outdated_page_leaves_a_later_group_failure(outdated_head_id: str) -> None:
    def apply(time_us: int, head_id: str) -> Any:
        change = Change(b"G%016d%032d%s group" % (time_us, 0, head_id.encode()))
        journal.apply_changes(KeptRows("default", "default"), [change])
        return state.read("default", "default", [name]).get(name)

    name = state.get_name(state.GROUP_FAILURE, "group")
    assert apply(1, "first") == [1, "first"]
    assert apply(3, "second") == [3, "second"]

    assert apply(2, outdated_head_id) == [3, "second"]

    assert apply(4, "") is None


def test_copied_group_failure_is_applied_while_its_head_is_being_kept() -> None:
    head_id = publish("t", 0, group="group")
    rows = KeptRows("default", "default")
    copy = JournalCopy(rows)
    copy.add([Change(b"G" + b"1" * 16 + b"0" * 32 + f"{head_id} group".encode())])

    def keep_and_find(message_ids: Any) -> dict[str, int]:
        if head_id in message_ids:
            relay()
        return KeptRows.find_pending(rows, message_ids)

    with mock.patch.object(rows, "find_pending", keep_and_find):
        copy.apply()

    assert state.read("default", "default", [state.get_name(state.GROUP_FAILURE, "group")])
