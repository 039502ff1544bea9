"""Tests for the history checker, using valid and invalid synthetic histories."""

from __future__ import annotations

from typing import Any

from proof import exemptions
from proof.checker import Limits, Verdict, check
from proof.event_log import LogEvent
from proof.history import ShardState
from tests.proof.history_builder import (
    SECOND_US,
    START_US,
    A,
    B,
    C,
    History,
    check_history,
    dead_letter,
    element,
    record,
    turn,
    violated_invariants,
)

LOCKED = ("SET", "lock:g", "OK", 7, "PX", 30_000, "NX")
UNLOCKED = ("DEL", "lock:g", 1)
CLAIM = ("anna", 30_000, 0)
HEADER = b"M000000001g"
"""The header that precedes the element in a stored scheduled message."""
ONE_DEAD_LETTER = {"1-0": element(A)}


def assert_valid(history: History, *records: LogEvent, **final: Any) -> None:
    """Assert that a history has no violations. See `check_history` for the final state."""
    assert check_history(history, *records, **final).findings == ()


def assert_violation(expected: str, history: History, *records: LogEvent, **final: Any) -> None:
    """Assert that a history violates exactly the expected invariants.

    `expected` consists of the invariant names, followed by text that one of the findings must
    contain. For example: "I1+I5 some text".
    """
    invariants, _, text = expected.partition(" ")
    verdict = check_history(history, *records, **final)
    assert violated_invariants(verdict) == set(invariants.split("+")), verdict.findings
    assert any(text in finding for finding in verdict.findings), verdict.findings


def published(phase: str, name: str = A) -> LogEvent:
    return record("publish", phase, id=name, group="g", queue="orders")


def handled(phase: str, name: str, token: int, attempt: int = 1) -> LogEvent:
    fields = {"group": "g", "queue": "orders", "attempt": attempt}
    return record("handle", phase, id=name, token=token, **fields)


def killed(after_seconds: int, **fields: Any) -> LogEvent:
    """Return the record of a worker killed `after_seconds` after the first claim."""
    return record("kill", "ok", at_us=START_US + (1 + after_seconds) * SECOND_US, **fields)


def lease(name: str = A) -> list[Any]:
    """Return a claim reply with token 7."""
    return [[["g", "7", 1, "0", "0", element(name)]], -1]


def leased() -> History:
    """Return a history in which a message is leased with token 7."""
    return History().publish(A).claim(A, 7)


def leased_again() -> History:
    """Return a history in which a lease expires and the message is reclaimed with token 8."""
    return leased().wait(31).claim(A, 8, deliveries=2)


def done() -> History:
    """Return a history in which two messages are handled in order."""
    return History().publish(A, B).claim(A, 7).ack(A, 7, left=1).claim(B, 8).ack(B, 8)


def dead() -> History:
    """Return a history with one dead-lettered, one leased and one waiting message."""
    history = leased()
    popped = ("LPOP", "q:g", element(A))
    effects = (popped, dead_letter(A, reason="why"), UNLOCKED)
    history.add("fetch", turn("dead", "g", 7, A, "why", ""), [["ok", 0], [], -1], *effects)
    return history.publish(B, C, sequence=2).claim(B, 8)


def halted() -> History:
    """Return a history in which a group halts after a message exhausts its attempts."""
    args = turn("halt", "g", 7, A, "max_attempts", "boom")
    return leased().add("fetch", args, [["ok", 1], [], -1], UNLOCKED)


def skipped() -> History:
    """Return a history in which `skip` dead-letters two messages."""
    return History().publish(A, B).skip(A, dead_letter(A)).skip(B, dead_letter(B, entry="2-0"))


def concurrent_group(*names: str) -> History:
    """Return a history with a group that allows two messages to be handled at once."""
    args = ["me", 1, "fair", 0, len(names)]
    for name in names:
        args += ["g", f"{name} 0   0", "1", "", "", "", 2]
    pushed = ("RPUSH", "q:g", len(names), *map(element, names))
    effects = (pushed, ("HSET", "wide", 1, "g", 2))
    return History().add("publish_with", tuple(args), ["ok", 1, []], *effects)


def deduplicated(window_ms: int, key: str) -> History:
    """Return a history in which a message is published again ten seconds later and deduplicated."""
    dedup = {"dedup_ms": window_ms, "digest": "same"}
    history = History().publish_with(A, ("RPUSH", "q:g", 1, element(A)), dedup_key="key", **dedup)
    duplicate = {"reply": ["ok", 0, [0, A]], "dedup_key": key, **dedup}
    return history.wait(10).publish_with(B, sequence=2, **duplicate)


def expiring(requested_ms: int | str, stored_ms: int) -> tuple[History, bytes]:
    """Return `(history, list element)` for the publication of an expiring message.

    The publisher requests a TTL of `requested_ms`, but the stored TTL is `stored_ms`.
    """
    at_ms = (START_US + SECOND_US // 2) // 1000
    stored = element(A, expires_ms=at_ms + stored_ms)
    return History().publish_with(A, ("RPUSH", "q:g", 1, stored), expires_ms=requested_ms), stored


TRIMMED, DROPPED = ("XTRIM", "dead", 1, "MAXLEN", "=", 1), ("XDEL", "dead", 1, "2-0")
REDRIVE = ("front", "", 1, "1-0"), [1]
RELEASE = ("release", ("g", "", "once"))
SHORT_TTL, SHORT_TTL_ELEMENT = expiring(60_000, 60)
UNWANTED_TTL, UNWANTED_TTL_ELEMENT = expiring("", 60)
CORRECT_TTL, CORRECT_TTL_ELEMENT = expiring(60_000, 60_000)

HOLDS_A: dict[str, Any] = {"left": [A], "locked": 7}
HOLDS_A_AGAIN: dict[str, Any] = {"left": [A], "locked": 8}


def test_valid_histories_have_no_findings():
    assert_valid(done(), drained=True)
    assert_valid(History(), published("invoke"))
    assert_valid(History().publish(A), published("unknown"), left=[A])
    assert_valid(done(), handled("invoke", A, 7), handled("invoke", B, 8))
    assert_valid(leased_again(), **HOLDS_A_AGAIN)
    assert_valid(leased_again().add("ack", ("g", 7, A), ["stale", 0]), **HOLDS_A_AGAIN)
    assert_valid(leased(), handled("invoke", A, 7, 3), **HOLDS_A, max_attempts=3)
    assert_valid(leased().wait(10).renew(7), killed(10, worker="anna"), **HOLDS_A)
    assert_valid(
        leased()
        .add(*RELEASE, ["ok", "7"], UNLOCKED)
        .claim(A, 8)
        .add("recover", ("anna", 7, 0, "0", 0, "all", "", ""), ["0", 1], UNLOCKED)
        .claim(A, 9),
        left=[A],
        locked=9,
    )
    assert_valid(
        dead()
        .add(
            "redrive",
            *REDRIVE,
            ("LPOP", "q:g", [element(B)], 1),
            ("LPUSH", "q:g", 2, element(A)),
            ("LPUSH", "q:g", 3, element(B)),
            ("XDEL", "dead", 1, "1-0"),
        )
        .ack(B, 8, left=2)
        .claim(A, 9)
        .ack(A, 9, left=1)
        .claim(C, 10)
        .ack(C, 10),
        drained=True,
    )
    assert_valid(
        halted().add("resume", ("g", "", "once"), ["ok", "halted"]).claim(A, 8), **HOLDS_A_AGAIN
    )
    assert_valid(CORRECT_TTL, left=[CORRECT_TTL_ELEMENT])
    assert_valid(deduplicated(60_000, "key"), left=[A])
    assert_valid(concurrent_group(A, B).start(A, 7).ack(A, 7, group=f"g\udcff{A}"), left=[B])
    assert_valid(History().schedule(A, HEADER + element(A)), scheduled={A: HEADER + element(A)})
    assert_valid(skipped().add("drop", (1, "2-0"), [1], DROPPED), dead=ONE_DEAD_LETTER)
    assert_valid(skipped().add("trim", ("", 1), [1], TRIMMED), dead={"2-0": element(B)})
    assert_valid(skipped().add("trim", (60_000, ""), [2], ("XTRIM", "dead", 2, "MINID", "=", 5)))


def test_checker_detects_lost_or_corrupted_messages():
    assert_violation("I1 is missing from its list", History().publish(A, B), left=[A])
    assert_violation("I1 was never added", History(), left=[A])
    assert_violation("I1 in the wrong order", History().publish(A, B), left=[B, A])
    assert_violation(
        "I1 set_tier removed message",
        History().publish(A).add("set_tier", ("g", 3), ["ok", "0"], ("LPOP", "q:g", element(A))),
    )
    assert_violation(
        "I1 ack removed message",
        History()
        .publish(A, B)
        .claim(A, 7)
        .add("ack", ("g", 7, A), ["ok", 0], ("LPOP", "q:g", [element(A), element(B)], 2), UNLOCKED),
    )
    assert_violation(
        "I1 is done but still queued",
        leased().add("ack", ("g", 7, A), ["ok", 0], UNLOCKED),
        left=[A],
    )
    assert_violation(
        "I1 dead-lettered but not removed",
        leased().add(
            "fetch",
            turn("dead", "g", 7, A, "why", ""),
            [["ok", 0], [], -1],
            dead_letter(A),
            UNLOCKED,
        ),
        left=[A],
        dead=ONE_DEAD_LETTER,
    )
    assert_violation(
        "I1 missing from the dead letters", History().publish(A).skip(A, dead_letter(A))
    )
    assert_violation("I1 unexpected dead letter", History(), dead=ONE_DEAD_LETTER)
    assert_violation(
        "I1 changed in the dead letters",
        History().publish(A).skip(A, dead_letter(A)),
        dead={"1-0": element(A, body=b"2")},
    )
    assert_violation(
        "I1 under group 'h'",
        History().publish(A).skip(A, dead_letter(A, group="h")),
        dead=ONE_DEAD_LETTER,
    )
    assert_violation(
        "I1 deleted the dead letter",
        skipped().add("drop", (1, "1-0"), [1], DROPPED),
        dead=ONE_DEAD_LETTER,
    )
    assert_violation(
        "I1 deleted the dead letter",
        skipped().add("trim", ("", 2), [1], TRIMMED),
        dead={"2-0": element(B)},
    )
    assert_violation(
        "I1 deleted the dead letter",
        skipped().add("trim", ("", 1), [1], DROPPED),
        dead=ONE_DEAD_LETTER,
    )
    assert_violation(
        "I1 deleted the dead letter",
        skipped().add("trim", (10**13, ""), [1], TRIMMED),
        dead={"2-0": element(B)},
    )
    assert_violation(
        "I1 but not stored",
        History().add("publish", ("me", 1, "fair", "0", "g", A, "1"), ["ok", 1]),
    )
    assert_violation("I1 but never stored", History(), published("invoke"), published("ok"))
    assert_violation("I1 but no handler was called", done(), handled("invoke", A, 7))
    assert_violation(
        "I1 but no handler returned",
        done(),
        handled("invoke", A, 7),
        handled("invoke", B, 8),
        handled("ok", A, 7),
    )
    assert_violation("I1 missing from the schedule", History().schedule(A, HEADER + element(A)))
    assert_violation(
        "I1 fetch lost scheduled message",
        History()
        .schedule(A, HEADER + element(A))
        .add("fetch", turn(), [[], [], -1], ("HDEL", "scheduled:data", 1, A)),
    )
    assert_violation(
        "I1 changed while scheduled",
        History().schedule(A, HEADER + element(A)),
        scheduled={A: HEADER + element(A, body=b"2")},
    )
    assert_violation(
        "I1 changed when joining",
        History()
        .schedule(A, HEADER + element(A))
        .wait(2)
        .add(
            "claim",
            CLAIM,
            [[], -1],
            ("RPUSH", "q:g", 1, element(A, expires_ms=1)),
            ("HDEL", "scheduled:data", 1, A),
        ),
        left=[element(A, expires_ms=1)],
    )
    wrong_body, wrong_expiry = element(A, body=b"2"), element(A, expires_ms=1)
    for data in (b"M000000001h" + element(A), HEADER + wrong_body, HEADER + wrong_expiry):
        history = History().schedule(A, data)
        assert_violation("I1 differs from the one published", history, scheduled={A: data})
    assert_violation("I1 differs from the one published", SHORT_TTL, left=[SHORT_TTL_ELEMENT])
    assert_violation("I1 differs from the one published", UNWANTED_TTL, left=[UNWANTED_TTL_ELEMENT])
    assert_violation("I1 whose dedup key had expired", deduplicated(2_000, "key"), left=[A])
    assert_violation(
        "I1 which has a different dedup key", deduplicated(60_000, "another"), left=[A]
    )
    assert_violation("I1 returned 4, expected 1", History().publish(A, depth=3), left=[A])
    assert_violation(
        "I1 operation 3 follows 0", History().add("stop", ("why", ""), ["ok"], number=3)
    )


def test_checker_detects_unhandled_or_reordered_messages():
    assert_violation("I2 is still waiting", History().publish(A), left=[A], drained=True)
    assert_violation(
        f"I3 {B} of group 'g' was leased before {A} had ended",
        History().publish(A, B).add("claim", CLAIM, lease(B), LOCKED),
        left=[A, B],
        locked=7,
    )
    assert_violation(
        "I3 moved message",
        leased().add(
            "nack",
            ("g", 7, A, 0, ""),
            ["ok", 1],
            ("LPOP", "q:g", element(A)),
            ("RPUSH", "q:g", 1, element(A)),
            UNLOCKED,
        ),
        left=[A],
    )
    assert_violation(
        "I3 was leased before",
        History()
        .add(
            "publish",
            ("me", 1, "fair", "0", "g", A, "1", "", B, "1"),
            ["ok", 1],
            ("RPUSH", "q:g", 2, element(B), element(A)),
        )
        .claim(B, 7),
        left=[B, A],
        locked=7,
    )
    assert_violation(
        "I3 gave the wrong order",
        dead().add(
            "redrive", *REDRIVE, ("LPUSH", "q:g", 3, element(A)), ("XDEL", "dead", 1, "1-0")
        ),
        left=[A, B, C],
        locked=8,
    )
    assert_violation(
        "I3 was started before",
        concurrent_group(A, B).add(
            "claim",
            CLAIM,
            [[], -1],
            ("LREM", "q:g", 1, 1, element(B)),
            ("RPUSH", f"q:g\udcff{B}", 1, element(B)),
        ),
        left=[A],
        started=[B],
    )


def test_checker_detects_overlapping_leases_and_stale_tokens():
    assert_violation(
        "I4 leased again while token 7", leased().claim(A, 8, deliveries=2), **HOLDS_A_AGAIN
    )
    assert_violation(
        "I4 leased again while token 7",
        leased().wait(20).renew(7).wait(20).claim(A, 8, deliveries=2),
        **HOLDS_A_AGAIN,
    )
    assert_violation(
        "I4 set_tier ended the lease",
        leased().add("set_tier", ("g", 2), ["ok", "0"], UNLOCKED),
        left=[A],
    )
    assert_violation(
        "I4 recover ended the lease",
        leased().add("recover", ("bert", 0, 0, "0", 0, "all", "", ""), ["0", 1], UNLOCKED),
        left=[A],
    )
    assert_violation(
        "I4 that is not on the server", History().publish(A).add("claim", CLAIM, lease()), left=[A]
    )
    assert_violation("I4 which was never granted", History().publish(A), **HOLDS_A)
    assert_violation(
        "I4 its width is 2",
        concurrent_group(A, B, C).start(A, 7).start(B, 8).start(C, 9),
        started=[A, B, C],
    )
    assert_violation(
        "I4 which matches none of its leases", leased(), handled("invoke", A, 6), **HOLDS_A
    )
    assert_violation("I5 accepted, but 8 holds it", leased_again().ack(A, 7))
    assert_violation("I5 accepted, but no lease holds it", leased().wait(31).ack(A, 7))
    assert_violation(
        "I5 is the head",
        History()
        .publish(A, B)
        .claim(A, 7)
        .add("ack", ("g", 7, B), ["ok", 1], ("LPOP", "q:g", [element(A)], 1), UNLOCKED),
        left=[B],
    )
    assert_violation(
        "I1+I5 a rejected settlement",
        leased_again().add("ack", ("g", 7, A), ["stale", 0], ("LPOP", "q:g", [element(A)], 1)),
        locked=8,
    )
    assert_violation(
        "I4+I5 a rejected settlement",
        leased_again().add(
            "fetch", turn("retry", "g", 7, A, 0, ""), [["stale", 0], [], -1], UNLOCKED
        ),
        left=[A],
    )
    assert_violation(
        "I5 under token 7 after 7",
        leased().ack(A, 7).publish(B, sequence=2).claim(B, 7),
        left=[B],
        locked=7,
    )
    assert_violation("I5 does not match the lease", leased_again().renew(7), **HOLDS_A_AGAIN)
    assert_violation(
        "I5 rejected but had an effect", leased_again().renew(7, "stale"), **HOLDS_A_AGAIN
    )


def test_inconsistent_lease_extension_is_reported():
    extension = ("extend", (30_000, 9, 9, "", "", 1, "g", 7, 1, 5), [[1, element(B)]])
    assert_violation("I5 an extension", leased_again().add(*extension), **HOLDS_A_AGAIN)
    assert_violation("I3 which begins with", leased().add(*extension), **HOLDS_A)


def test_blame_must_report_whether_the_lease_is_held():
    args = ("g", 7, A, "run", "", "")
    assert_violation(
        "I5 as held", leased_again().add("blame", args, [1, "", "", ""]), **HOLDS_A_AGAIN
    )
    assert_violation("I5 as lost", leased().add("blame", args, [0, "", "", ""]), **HOLDS_A)


def test_only_crashes_and_started_leases_of_a_dead_worker_stay_counted():
    def recover(started: str) -> History:
        return leased().add("recover", ("anna", 0, 0, "0", 1, started, "", ""), ["0", 1], UNLOCKED)

    def settle(*settlement: object) -> History:
        return leased().add("fetch", turn(*settlement), [["ok", 1], [], -1], UNLOCKED)

    for history, deliveries in (
        (recover("all"), 2),
        (recover("6 7"), 2),
        (recover("77"), 1),
        (settle("crash", "g", 7, A, 0, "boom"), 2),
        (settle("release   1", "g", 7, "", 0, ""), 1),
    ):
        history.claim(A, 8, deliveries=deliveries)
        assert check_history(history, left=[A], locked=8).findings == ()


def test_checker_reports_audit_findings_and_exceeded_delivery_limits():
    assert_violation("I6 orphaned group", History(), audit=["orphaned group"])
    assert_violation("I7 expected 2 and 1", leased().nack(A, 7).claim(A, 8), **HOLDS_A_AGAIN)
    assert_violation(
        "I7 was leased while halted",
        halted().claim(A, 8, deliveries=2, failures="1 1700000000500"),
        **HOLDS_A_AGAIN,
    )
    assert_violation(
        "I7 in attempt 3", leased(), handled("invoke", A, 7, 3), **HOLDS_A, max_attempts=2
    )
    assert_violation(
        "I7 after 1 crashes",
        leased_again(),
        handled("invoke", A, 8),
        **HOLDS_A_AGAIN,
        max_crashes=1,
    )
    assert_violation("I7 was handled twice", leased(), *(handled("invoke", A, 7),) * 2, **HOLDS_A)


def test_checker_detects_duplicate_or_partial_effects():
    assert_violation("I8 had already run", History().publish(A).publish(B, depth=1), left=[A, B])
    assert_violation(
        "I8 a repeated publish had effects",
        History()
        .publish(A)
        .add(
            "publish",
            ("me", 1, "fair", "0", "g", B, "1"),
            ["repeated"],
            ("RPUSH", "q:g", 2, element(B)),
        ),
        left=[A, B],
    )
    assert_violation(
        "I8 was wrongly treated as a repeat",
        History().add("publish", ("me", 1, "fair", "0", "g", A, "1"), ["repeated"]),
    )
    assert_violation(
        "I8 release 1 under",
        leased()
        .add(*RELEASE, ["ok", "7"], UNLOCKED)
        .claim(A, 8)
        .add(*RELEASE, ["ok", "8"], UNLOCKED),
        left=[A],
    )
    assert_violation(
        "I8 share a dedup key",
        History()
        .publish_with(A, ("RPUSH", "q:g", 1, element(A)), dedup_key="key", dedup_ms=300_000)
        .publish_with(
            B, ("RPUSH", "q:g", 2, element(B)), sequence=2, dedup_key="key", dedup_ms=300_000
        ),
        left=[A, B],
    )
    assert_violation(
        "I8 was added to group 'g' by start",
        History().add("start", ("once",), ["ok"], ("RPUSH", "q:g", 1, element(A))),
        left=[A],
    )
    assert_violation(
        "I8 was rejected but stored",
        History().publish(A),
        published("invoke"),
        published("fail"),
        left=[A],
    )
    assert_violation(
        "I8 failed after writing",
        History().add(
            "publish",
            ("me", 1, "fair", "0", "g", A, "1"),
            None,
            ("RPUSH", "q:g", 1, element(A)),
            error="ERR no more memory",
        ),
        left=[A],
    )
    assert_violation(
        "I8 was scheduled by reschedule",
        History().add(
            "reschedule",
            (A, "+1000"),
            ["ok"],
            ("HSET", "scheduled:data", 0, A, HEADER + element(A)),
        ),
        scheduled={A: HEADER + element(A)},
    )


def test_checker_detects_wrong_reports_of_expired_messages():
    stored = element(A, expires_ms=START_US // 1000 + 5500)

    def expired(*reported: str, has_failed: bool) -> History:
        history = History().publish_with(A, ("RPUSH", "q:g", 1, stored), expires_ms=5000)
        if has_failed:
            history.claim(A, 7).nack(A, 7)
        reply = [[], [], -1, list(reported)]
        return history.wait(10).add("fetch", turn(), reply, ("LPOP", "q:g", stored))

    assert_valid(expired("g", A, has_failed=False))
    assert_valid(expired("g", f"{A}boom", has_failed=True))
    assert_violation("I1 as expired", expired(has_failed=False))
    assert_violation("I1 without its last error", expired("g", A, has_failed=True))
    assert_violation("I1 another message's error", expired("g", f"{A}boom", has_failed=False))


def test_only_transient_errors_are_exempt_from_the_attempt_limit():
    def retried(value: str) -> History:
        args = turn("retry", "g", 7, A, value, "boom")
        history = leased().add("fetch", args, [["ok", 1], [], -1], UNLOCKED)
        return history.claim(A, 8, deliveries=2, failures="1 1")

    call = handled("invoke", A, 8, attempt=2)
    final = {"left": [A], "locked": 8, "max_attempts": 1}
    assert_valid(retried("0 outage slow"), call, **final)
    assert_violation("I7 in attempt 2", retried("0 slow"), call, **final)


def test_checker_detects_excessive_command_counts_and_lease_durations():
    assert_violation(
        "I9 called 500 commands", History().add("stop", ("why", ""), ["ok"], commands=500)
    )
    assert_violation(
        "I10 not 30000",
        History().publish(A).add("claim", CLAIM, lease(), ("SET", "lock:g", "OK", 7, "NX")),
        **HOLDS_A,
    )
    assert_violation(
        "I10 was renewed for 90000 ms", leased().renew(7, duration_ms=90_000), **HOLDS_A
    )
    history = History().publish(A).claim(A, 7, worker="host:17:ab").wait(10).renew(7)
    for kill in (killed(8, worker="host:17:ab"), killed(8, killed=17)):
        assert_violation("I10 after its worker was killed", history, kill, **HOLDS_A)


def assert_exempted(
    exemption: exemptions.Exemption, history: History, *records: LogEvent, **final: Any
) -> None:
    """Assert that a history is valid because one exemption applies once."""
    verdict = check_history(history, *records, **final)
    applied = {name: count for name, count in verdict.exemptions.items() if count}
    assert (verdict.findings, applied) == ((), {exemption.name: 1})


def test_lease_may_only_be_forgotten_during_a_failover():
    def list_records(token: int) -> list[LogEvent]:
        failover = record("fault", "ok", cut_off_us=10 * SECOND_US, killed_us=12 * SECOND_US)
        return [failover, handled("invoke", A, token), handled("invoke", B, 8)]

    for token in (10 * SECOND_US, 12 * SECOND_US - 1):
        assert_exempted(exemptions.FORGOTTEN_LEASE, done(), *list_records(token))
    for token in (10 * SECOND_US - 1, 12 * SECOND_US):
        assert_violation("I4 matches none of its leases", done(), *list_records(token))


def test_suspect_may_only_exceed_the_crash_limit_under_the_lease_that_was_checked():
    def blame(history: History, token: int) -> History:
        return history.add("blame", ("g", token, A, "run", "", ""), [1, "", "", ""])

    call, final = handled("invoke", A, 8), {"max_crashes": 1, **HOLDS_A_AGAIN}
    assert_exempted(exemptions.SUSPECT, blame(leased_again(), 8), call, **final)
    checked_earlier = blame(leased(), 7).wait(31).claim(A, 8, deliveries=2)
    assert_violation("I7 after 1 crashes", checked_earlier, call, **final)


def test_release_without_an_id_needs_a_valid_lease():
    def release(history: History) -> History:
        return history.add(
            "fetch", turn("release", "g", 7, "", 0, ""), [["ok", 1], [], -1], UNLOCKED
        )

    assert_exempted(exemptions.ANY_HEAD, release(leased().wait(29)), left=[A])
    assert_violation("I5 no lease holds it", release(leased().wait(31)), left=[A])


def test_call_may_only_run_again_once_the_server_has_forgotten_it():
    def repeat(seconds: int) -> History:
        return History().publish(A).wait(seconds).publish(B, depth=1)

    assert_exempted(exemptions.LATE_REPEAT, repeat(591), left=[A, B])
    assert_violation("I8 had already run", repeat(589), left=[A, B])


def test_abandoned_fetch_may_only_claim_once_the_server_has_forgotten_it():
    def fetch(seconds: int) -> History:
        history = History().publish(A).add("recover", ("anna", 0, 5, "0", 0, "", "", ""), ["0", 0])
        row = ["g", "7", 1, "0", "0", element(A)]
        return history.wait(seconds).add("fetch", ("anna", 5, *turn()[2:]), [[], [row], -1], LOCKED)

    assert_exempted(exemptions.LATE_FETCH, fetch(591), **HOLDS_A)
    assert_violation("I8 after it was abandoned", fetch(589), **HOLDS_A)


def test_verdict_reports_expected_counts():
    history = History().publish(A, B).claim(A, 7).nack(A, 7, left=2)
    history.claim(A, 8, deliveries=2, failures="1 1700000000500").ack(A, 8, left=1)
    history.claim(B, 9).ack(B, 9).add("ack", ("g", 9, B), ["stale", 0])
    counts = {"published": 2, "confirmed": 2, "delivered": 2, "redelivered": 1, "stale_settles": 1}
    assert check_history(history, drained=True) == Verdict(**counts)
    assert check_history(History().publish(A)).lost == 1
    assert check_history(leased().claim(A, 8, deliveries=2), **HOLDS_A_AGAIN).double_leases == 1
    early = History().publish(A, B).add("claim", CLAIM, lease(B), LOCKED)
    assert check_history(early, left=[A, B], locked=7).out_of_order == 1


def test_message_in_two_shards_is_reported():
    shards = {prefix: History().publish(A).operations for prefix in ("gq:{a:0}", "gq:{a:1}")}
    state = ShardState(lists={b"g": (element(A),)})
    [finding] = check(shards, [], dict.fromkeys(shards, state), Limits()).findings
    assert finding == f"I1 all shards: message {A} is in gq:{{a:0}} and gq:{{a:1}}"
