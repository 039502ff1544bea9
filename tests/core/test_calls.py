"""Tests for building script calls and decoding their replies."""

from __future__ import annotations

import math
import pkgutil
from importlib import resources
from typing import Any

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import FetchResult, Settlement
from groupqueue.core.calls.common import chunked
from groupqueue.core.calls.dead_letters import MAX_DROPPED_PER_CALL, MAX_REDRIVEN_PER_CALL
from groupqueue.core.calls.integrity import MAX_AUDITED_PER_CALL
from groupqueue.core.calls.operations import MAX_PURGED_PER_CALL
from groupqueue.core.calls.publish import MAX_MESSAGES_PER_CALL
from groupqueue.core.calls.worker import MAX_LEASES_PER_CALL, Preference, validate_min_priority
from groupqueue.core.codec import Content
from groupqueue.core.messages import MAX_BATCH, Envelope, EnvelopeOptions, Lease, Leased
from groupqueue.core.settlements import Note, Settled, read_note
from groupqueue.core.text_formatting import (
    MAX_ERROR_CHARACTERS,
    to_single_line,
    truncate_for_storage,
)
from groupqueue.core.validators import to_milliseconds
from groupqueue.exceptions import InvalidArgument, StaleLease
from groupqueue.worker.call import CallResult
from tests.table_rows import row

LEASE = Lease(
    *("group-1", 7001, "0" * 32, b"secret", 3, 2, 1, 1796007991297, 0),
    failing_since_ms=1796007991000,
)
ENTRY = "1796007991297-0"
ELEMENT = b"0" * 32 + b"1796007991297" + b"0" * 13 + b"secret"


def envelopes(count: int) -> list[Envelope]:
    return [Envelope(f"{n:032x}", f"group-{n}", n % 5, b"%d" % n) for n in range(count)]


# Idempotency --------------------------------------------------------------------------------


def test_only_idempotent_script_calls_are_marked_as_repeatable():
    for call, repeatable in [
        (calls.publish.publish("p", envelopes(1), publisher="me", sequence=1), True),
        (calls.worker.ack("p", LEASE), True),
        (calls.worker.nack("p", LEASE), True),
        (calls.worker.settle("p", Settlement.ack(LEASE)), True),
        (calls.worker.renew("p", [LEASE], visibility_ms=1), True),
        (calls.worker.recover("p", "w", after_token=0), True),
        # Retrying a claim would lease a second group and leave the first lease unused.
        (calls.worker.claim("p", "w", visibility_ms=1), False),
        (calls.worker.fetch("p", "w", [], 1, visibility_ms=1), False),
    ]:
        assert call.repeatable is repeatable


# Validation ---------------------------------------------------------------------------------


def test_script_calls_reject_out_of_range_counts():
    for count in [0, MAX_MESSAGES_PER_CALL + 1]:
        with row(count), pytest.raises(InvalidArgument, match=str(count)):
            calls.publish.publish("p", envelopes(count), publisher="me", sequence=1)

    for count in [0, MAX_LEASES_PER_CALL + 1]:
        with row(count), pytest.raises(InvalidArgument, match=str(count)):
            calls.worker.renew("p", [LEASE] * count, visibility_ms=1)

    for settled, want in [(0, -1), (0, 401), (401, 0)]:
        with row(settled, want), pytest.raises(InvalidArgument, match="400"):
            calls.worker.fetch("p", "w", [Settlement.ack(LEASE)] * settled, want, visibility_ms=1)

    for batch in [0, -1, MAX_BATCH + 1]:
        with row(batch), pytest.raises(InvalidArgument, match=r"batch .*1 to 1000"):
            calls.worker.fetch("p", "w", [], 1, visibility_ms=1, batch=batch)

    for maximum, build in [
        (100, lambda count: calls.operations.purge("p", ["group"] * count)),
        (100, lambda count: calls.dead_letters.redrive("p", [ENTRY] * count)),
        (500, lambda count: calls.dead_letters.drop("p", [ENTRY] * count)),
        (500, lambda count: calls.scheduling.list_scheduled("p", 0, count, len)),
        (500, lambda count: calls.inspection.peek("p", "group", 0, count, len)),
        (
            500,
            lambda count: calls.dead_letters.letters(
                "p", "-", "+", count, newest_first=False, decode=len
            ),
        ),
        (200, lambda count: calls.inspection.inspect("p", count, len)),
        (200, lambda count: calls.inspection.held("p", "0", count, len)),
    ]:
        with row(maximum, build):
            for count in (1, maximum):
                build(count)
            for count in (0, maximum + 1):
                with pytest.raises(InvalidArgument, match=f"1 to {maximum}, got {count}"):
                    build(count)


def test_script_calls_stay_within_the_argument_limit_of_managed_redis():
    with_options = [envelope._replace(options=EnvelopeOptions()) for envelope in envelopes(500)]
    names = [str(number) for number in range(500)]
    retries = [Settlement.retry(LEASE, 1, "boom")] * MAX_LEASES_PER_CALL
    for call in (
        calls.publish.publish("p", envelopes(MAX_MESSAGES_PER_CALL), publisher="me", sequence=1),
        calls.publish.publish("p", with_options, publisher="me", sequence=1, max_group_depth=1),
        calls.worker.fetch("p", "w", retries, 1, visibility_ms=1),
        calls.worker.renew("p", [LEASE] * MAX_LEASES_PER_CALL, visibility_ms=1),
        calls.operations.purge("p", names[:MAX_PURGED_PER_CALL]),
        calls.dead_letters.redrive("p", names[:MAX_REDRIVEN_PER_CALL]),
        calls.dead_letters.drop("p", names[:MAX_DROPPED_PER_CALL]),
        calls.integrity.check_integrity("p", "list", names[:MAX_AUDITED_PER_CALL]),
    ):
        # The four extra arguments are EVALSHA, the SHA, the key count and the key.
        assert 4 + len(call.arguments) <= 3999, call.script


def test_out_of_range_tier_preference_is_rejected():
    for preference in [
        Preference(min_tier=-1),
        Preference(min_tier=5),
        Preference(threshold=-2),
        Preference(threshold=5),
        Preference(preferred=-1),
    ]:
        with row(preference), pytest.raises(InvalidArgument):
            calls.worker.fetch("p", "w", [], 1, visibility_ms=1, preference=preference)


def test_to_milliseconds_converts_seconds_and_rejects_invalid_values():
    for seconds, expected in [(0, 0), (1, 1000), (0.0015, 2), (1.2345, 1234), (10**9, 10**12)]:
        assert to_milliseconds(seconds, "delay") == expected

    for seconds in [-1, -0.001, math.nan, math.inf, 10**10, "5", None, True, [1]]:
        with row(seconds), pytest.raises(InvalidArgument, match="pause"):
            to_milliseconds(seconds, "pause")

    for seconds in [0, 0.0004, -1]:
        with row(seconds), pytest.raises(InvalidArgument, match=r"0\.001 to 1,000,000,000"):
            to_milliseconds(seconds, "visibility", positive=True)


def test_min_priority_must_be_an_integer_from_0_to_4():
    for tier in range(5):
        assert validate_min_priority(tier) == tier

    for tier in [-1, 5, 1.0, "1", None, True]:
        with row(tier), pytest.raises(InvalidArgument, match="min_priority"):
            validate_min_priority(tier)


# Arguments ----------------------------------------------------------------------------------


def test_settlement_constructors_set_the_expected_fields():
    missing = "this worker has no handler for topic 'gone'"
    for settlement, expected in [
        (Settlement.ack(LEASE), ("ack", LEASE, "", "", 1, "")),
        (Settlement.retry(LEASE, 1.5, "boom"), ("retry", LEASE, "1500", "boom", 0, "")),
        (Settlement.retry(LEASE, 1, is_outage=True), ("retry", LEASE, "1000", "", 0, "outage")),
        (Settlement.crash(LEASE, 1.5, "hung"), ("crash", LEASE, "1500", "hung", 0, "")),
        (Settlement.unclaim(LEASE, b"17.5"), ("release", LEASE, "at 17.5", "", 0, "")),
        (Settlement.split(LEASE), ("release", LEASE, "0", "", 0, "split")),
        (Settlement.release(LEASE), ("release", LEASE, "0", "", 0, "")),
        (Settlement.release(LEASE, 2), ("release", LEASE, "2000", "", 0, "")),
        (Settlement.unhandled(LEASE, 2, "gone"), ("release", LEASE, "2000", missing, 0, "gone")),
        (Settlement.dead(LEASE, "why", "boom"), ("dead", LEASE, "why", "boom", 0, "")),
        (Settlement.halt(LEASE, "why", "boom"), ("halt", LEASE, "why", "boom", 0, "")),
    ]:
        with row(settlement):
            assert settlement == (*expected, "", 0, None)
    detailed = Settlement.halt(LEASE, "why").with_details("topic\n", "a" * 5000 + "\ud800")
    assert detailed.details == "topic\n" + "a" * 3999 + "?"


def test_settlement_encodes_number_of_handled_messages_and_batch_size():
    batch_lease = LEASE._replace(rest=(Leased(b"1" * 58), Leased(b"2" * 58)))

    assert Settlement.ack(batch_lease, 2).span == "2 3"
    assert Settlement.retry(batch_lease, 0, done=2).span == "2 3"
    assert Settlement.release(batch_lease).span == "0 3"
    assert Settlement.ack(LEASE._replace(is_alone=True)).span == "1 -1"

    for settlement in [
        Settlement.ack(LEASE, 0),
        Settlement.ack(LEASE, 2),
        Settlement.retry(LEASE, 0, done=1),
        Settlement.release(LEASE, done=-1),
        Settlement.dead(LEASE._replace(rest=(Leased(b"1" * 58),)), "why", done=2),
    ]:
        with row(settlement), pytest.raises(InvalidArgument, match="'done' must be"):
            calls.worker.fetch("p", "w", [settlement], 0, visibility_ms=1)


def test_errors_are_truncated_and_sanitized():
    assert truncate_for_storage("x" * 5000) == "x" * MAX_ERROR_CHARACTERS
    assert truncate_for_storage("kaputt: \ud800 ü") == "kaputt: ? ü"
    assert Settlement.dead(LEASE, "r" * 5000, "e" * 5000)[2:4] == (
        "r" * MAX_ERROR_CHARACTERS,
        "e" * MAX_ERROR_CHARACTERS,
    )


LINE_BREAKS = ["\n", "\r", "\r\n", "\v", "\f", "\x1c", "\x1d", "\x1e", "\x85", "\u2028", "\u2029"]


def test_line_breaks_are_removed_from_reasons():
    for line_break in [*LINE_BREAKS, "\0", "\x1b", "\x7f"]:
        reason = f"no such order:{line_break}17{line_break}"

        assert to_single_line(reason) == "no such order: 17"
        assert Settlement.halt(LEASE, reason, reason)[2:4] == ("no such order: 17", reason)
        assert Settlement.dead(LEASE, reason, reason)[2:4] == ("no such order: 17", reason)
        assert calls.operations.pause("p", "g", reason).arguments[1] == "no such order: 17"


def test_chunked_splits_items_into_chunks_of_given_size():
    assert [list(part) for part in chunked(range(7), 3)] == [[0, 1, 2], [3, 4, 5], [6]]
    assert list(chunked([], 3)) == []


# Replies ------------------------------------------------------------------------------------


def test_decode_simple_replies():
    call = calls.publish.publish("p", envelopes(2), publisher="me", sequence=1)

    assert call.decode([b"ok", 2]) == {}
    assert call.decode([b"repeated"]) == {}

    call = calls.worker.claim("p", "w", visibility_ms=1)

    assert call.decode([[[b"group-1", b"7001", 2, b"1 1796007991000", b"3", ELEMENT]], 0]) == LEASE
    assert call.decode([[], -1]) is None

    assert calls.worker.ack("p", LEASE).decode([b"ok", 3]) == 3
    assert calls.worker.nack("p", LEASE).decode([b"ok", 4]) == 4
    assert calls.worker.settle("p", Settlement.ack(LEASE)).decode([[b"ok", 5], [], -1]) == 5

    assert calls.worker.recover("p", "w", after_token=1).decode([b"17", 3]) == ("17", 3)
    assert calls.worker.adopt("p", ["orders.paid"]).decode([b"17", 3]) == ("17", 3)
    assert calls.operations.pause("p", "g", "").decode([b"ok"]) is True
    assert calls.operations.pause("p", "g", "").decode([b"already"]) is False
    assert calls.operations.resume("p", "g").decode([b"ok", b"halted"]) is True
    assert calls.operations.resume("p", "g").decode([b"not paused"]) is False
    assert calls.dead_letters.skip("p", "g", "id").decode([b"leased"]) == "leased"
    heartbeat = calls.worker.heartbeat("p", "w", {"pid": 1}, retention_ms=1)
    reply = heartbeat.decode([b"ok", b"1", 4, 2, 0, [b"job"], b"5 0 9", 7, [], [b"tasks"]])
    assert reply == (1, 4, 2, 0, ["job"], 1, (), (), "5 0 9", 7, None, ("tasks",))
    assert calls.worker.unregister("p", "w").decode([b"ok", 7]) == 7


def test_decode_fetch_reply():
    call = calls.worker.fetch("p", "w", [], 1, visibility_ms=1)

    result = call.decode(
        [
            [b"ok", 4, b"stale", 0],
            [[b"group-1", b"7001", 2, b"1 1796007991000", b"3", ELEMENT]],
            250,
        ]
    )

    assert result.settled == [Settled("ok", 4), Settled("stale", 0)]
    assert result.leases == [LEASE]
    assert result.wait_ms == 250


def test_lease_crash_count_is_derived_from_deliveries_and_failures():
    assert LEASE.crashes == 0
    assert LEASE._replace(deliveries=6, failures=2).crashes == 3


def test_rejected_settlement_raises_stale_lease():
    for call, wrapped in [
        (calls.worker.ack("p", LEASE), False),
        (calls.worker.nack("p", LEASE), False),
        (calls.worker.settle("p", Settlement.release(LEASE)), True),
    ]:
        for status in ["stale", "moved"]:
            with row(call, wrapped, status):
                reply: Any = [status.encode(), 0]

                with pytest.raises(StaleLease, match="group-1") as exc_info:
                    call.decode([reply, [], -1] if wrapped else reply)

                assert (exc_info.value.lease, exc_info.value.code) == (LEASE, status)
                assert "secret" not in str(exc_info.value)


def test_renew_returns_lost_leases():
    other = LEASE._replace(group="other")

    assert calls.worker.renew("p", [LEASE, other], visibility_ms=1).decode([b"ok", b"stale"]) == [
        other
    ]

    with pytest.raises(ValueError, match="zip"):
        calls.worker.renew("p", [LEASE], visibility_ms=1).decode([b"ok", b"ok"])


def test_each_script_has_a_builder_in_the_module_named_after_its_folder():
    folders = [path for path in (resources.files("groupqueue") / "lua").iterdir() if path.is_dir()]

    assert {module.name for module in pkgutil.iter_modules(calls.__path__)} == {
        folder.name for folder in folders
    }
    for folder in folders:
        module = getattr(calls, folder.name)
        scripts = {path.name.removesuffix(".lua") for path in folder.iterdir()}
        # `publish()` builds the call to publish_with.lua too.
        for script in scripts - {"publish_with"}:
            if not script.startswith("_"):
                assert getattr(module, script).__module__.startswith(module.__name__)


def test_tuples_that_bypass_their_constructors_have_the_expected_fields():
    """Hot paths build these by position, so a new field must be added there too."""
    assert Settlement.ack(LEASE) == Settlement("ack", LEASE, done=1)
    assert Settled._fields == ("word", "left")
    assert Content._fields == ("topic", "payload", "headers")
    assert CallResult._fields == (
        "finished",
        "seconds",
        "outcome",
        "settlement",
        "error",
        "attempt",
        "is_transient",
    )
    assert [name for name in Lease._fields if name not in Lease._field_defaults] == [
        "group",
        "token",
        "id",
        "payload",
        "priority",
        "deliveries",
        "failures",
        "published_ms",
        "expires_ms",
    ]
    assert FetchResult._fields == (
        "settled",
        "leases",
        "wait_ms",
        "expired",
        "dead_lettered",
        "rows",
        "is_joining",
        "places",
        "paused_topics",
        "cancelled",
    )


@pytest.mark.parametrize(
    ("settlement", "note"),
    [
        (Settlement.ack(LEASE), Note.NONE),
        (Settlement.retry(LEASE, 1, "refused", is_outage=True), Note.OUTAGE),
        (Settlement.snooze(LEASE, 1), Note.SNOOZE),
        (Settlement.split(LEASE), Note.SPLIT),
        (Settlement.unhandled(LEASE, 1, "split"), Note.UNHANDLED),
        (Settlement.paused(LEASE, 1, "split", "split"), Note.PAUSED),
    ],
)
def test_note_is_not_confused_with_a_topic(settlement, note):
    assert read_note(settlement) is note
