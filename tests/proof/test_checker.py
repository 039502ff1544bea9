"""Does the checker find each promise that a history breaks, and nothing else?"""

from __future__ import annotations

from typing import Any

from proof.checker import Limits, Verdict, check
from proof.event_log import Record
from proof.history import ShardState
from tests.proof.history_builder import (
    SECOND_US,
    START_US,
    A,
    B,
    C,
    History,
    element,
    judged,
    letter,
    named,
    record,
    turn,
)

LOCKED = ("SET", "lock:g", "OK", 7, "PX", 30_000, "NX")
UNLOCKED = ("DEL", "lock:g", 1)
CLAIM = ("anna", 30_000, 0)
NOTED = b"M000000001g"
"""What is noted of a scheduled message, before the message itself."""
ONE_LETTER = {"1-0": element(A)}


def keeps(history: History, *records: Record, **final: Any) -> None:
    """Fail unless the checker is content with a history; see `judged` for what it ends with."""
    assert judged(history, *records, **final).findings == ()


def breaks(told: str, history: History, *records: Record, **final: Any) -> None:
    """Fail unless these invariants are said to be broken, and one finding says that."""
    invariants, _, text = told.partition(" ")
    verdict = judged(history, *records, **final)
    assert named(verdict) == set(invariants.split("+")), verdict.findings
    assert any(text in finding for finding in verdict.findings), verdict.findings


def published(phase: str, name: str = A) -> Record:
    """Return what a publisher writes down."""
    return record("publish", phase, id=name, group="g", queue="orders")


def handled(phase: str, name: str, token: int, attempt: int = 1) -> Record:
    """Return what a handler writes down."""
    fields = {"group": "g", "queue": "orders", "attempt": attempt}
    return record("handle", phase, id=name, token=token, **fields)


def killed(after_seconds: int, **who: Any) -> Record:
    """Return what is written down when a worker is killed so long after the first claim."""
    return record("kill", "ok", at_us=START_US + (1 + after_seconds) * SECOND_US, **who)


def lease(name: str = A) -> list[Any]:
    """Return what a worker is told of a lease under token 7."""
    return [[["g", "7", 1, "0", "0", element(name)]], -1]


def leased() -> History:
    """A message that is leased under token 7."""
    return History().publish(A).claim(A, 7)


def leased_again() -> History:
    """One whose lease has run out, and that is leased under token 8."""
    return leased().wait(31).claim(A, 8, deliveries=2)


def done() -> History:
    """Two messages, handled one after the other."""
    return History().publish(A, B).claim(A, 7).ack(A, 7, left=1).claim(B, 8).ack(B, 8)


def dead() -> History:
    """A message that was set aside, and two behind it, the first of them leased."""
    history = leased()
    popped = ("LPOP", "q:g", element(A))
    ends = (popped, letter(A, reason="why"), UNLOCKED)
    history.add("turn", turn("dead", "g", 7, A, "why", ""), [["ok", 0], [], -1], *ends)
    return history.publish(B, C, sequence=2).claim(B, 8)


def halted() -> History:
    """A message that has failed for good."""
    args = turn("halt", "g", 7, A, "max_attempts", "boom")
    return leased().add("turn", args, [["ok", 1], [], -1], UNLOCKED)


def skipped() -> History:
    """Two messages, both set aside."""
    return History().publish(A, B).skip(A, letter(A)).skip(B, letter(B, entry="2-0"))


def wide(*names: str) -> History:
    """A group of which two messages may be in flight."""
    args = ["me", 1, "fair", 0, len(names)]
    for name in names:
        args += ["g", f"{name} 0   0", "1", "", "", "", 2]
    pushed = ("RPUSH", "q:g", len(names), *map(element, names))
    effects = (pushed, ("HSET", "wide", 1, "g", 2))
    return History().add("publish_with", tuple(args), ["ok", 1, []], *effects)


def deduplicated(window_ms: int, key: str) -> History:
    """A message left out ten seconds after another, as if that had the same key."""
    dedup = {"dedup_ms": window_ms, "digest": "same"}
    history = History().publish_with(A, ("RPUSH", "q:g", 1, element(A)), dedup_key="key", **dedup)
    left_out = {"reply": ["ok", 0, [0, A]], "dedup_key": key, **dedup}
    return history.wait(10).publish_with(B, sequence=2, **left_out)


def living(asked_ms: int | str, lives_ms: int) -> tuple[History, bytes]:
    """A message that was to live for so long, and how it is stored."""
    at_ms = (START_US + SECOND_US // 2) // 1000
    stored = element(A, expires_ms=at_ms + lives_ms)
    return History().publish_with(A, ("RPUSH", "q:g", 1, stored), expires_ms=asked_ms), stored


TRIMMED, DROPPED = ("XTRIM", "dead", 1, "MAXLEN", "=", 1), ("XDEL", "dead", 1, "2-0")
RETURNED = ("front", 1, "1-0"), [1]
RELEASE = ("release", ("g", "", "once"))
EXPIRED, EXPIRED_ELEMENT = living(60_000, 60)
MORTAL, MORTAL_ELEMENT = living("", 60)
LIVING, LIVING_ELEMENT = living(60_000, 60_000)

HOLDS_A: dict[str, Any] = {"left": [A], "locked": 7}
HOLDS_A_AGAIN: dict[str, Any] = {"left": [A], "locked": 8}


def test_nothing_is_found_where_all_promises_are_kept():
    keeps(done(), drained=True)
    keeps(History(), published("invoke"))
    keeps(History().publish(A), published("unknown"), left=[A])
    keeps(done(), handled("invoke", A, 7), handled("invoke", B, 8))
    keeps(leased_again(), **HOLDS_A_AGAIN)
    keeps(leased_again().add("ack", ("g", 7, A), ["stale", 0]), **HOLDS_A_AGAIN)
    keeps(done(), handled("invoke", A, 6), handled("invoke", B, 8), tail_lost=True)
    keeps(leased(), handled("invoke", A, 7, 3), **HOLDS_A, max_attempts=3)
    keeps(leased().wait(10).renew(7), killed(10, worker="anna"), **HOLDS_A)
    keeps(
        leased()
        .add(*RELEASE, ["ok", "7"], UNLOCKED)
        .claim(A, 8)
        .add("recover", ("anna", 7, 0, "0"), ["0", 1], UNLOCKED)
        .claim(A, 9),
        left=[A],
        locked=9,
    )
    keeps(
        dead()
        .add(
            "redrive",
            *RETURNED,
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
    keeps(halted().add("resume", ("g", "", "once"), ["ok", "halted"]).claim(A, 8), **HOLDS_A_AGAIN)
    keeps(LIVING, left=[LIVING_ELEMENT])
    keeps(deduplicated(60_000, "key"), left=[A])
    keeps(wide(A, B).start(A, 7).ack(A, 7, group=f"g\udcff{A}"), left=[B])
    keeps(History().schedule(A, NOTED + element(A)), scheduled={A: NOTED + element(A)})
    keeps(skipped().add("drop", (1, "2-0"), [1], DROPPED), dead=ONE_LETTER)
    keeps(skipped().add("trim", ("", 1), [1], TRIMMED), dead={"2-0": element(B)})
    keeps(skipped().add("trim", (60_000, ""), [2], ("XTRIM", "dead", 2, "MINID", "=", 5)))


def test_i1_a_confirmed_message_is_in_one_place_as_it_was_published():
    breaks("I1 waits, and is not in its list", History().publish(A, B), left=[A])
    breaks("I1 where no operation put it", History(), left=[A])
    breaks("I1 in another order", History().publish(A, B), left=[B, A])
    breaks(
        "I1 set_tier took message",
        History().publish(A).add("set_tier", ("g", 3), ["ok", "0"], ("LPOP", "q:g", element(A))),
    )
    breaks(
        "I1 ack took message",
        History()
        .publish(A, B)
        .claim(A, 7)
        .add("ack", ("g", 7, A), ["ok", 0], ("LPOP", "q:g", [element(A), element(B)], 2), UNLOCKED),
    )
    breaks(
        "I1 is done, and waits on", leased().add("ack", ("g", 7, A), ["ok", 0], UNLOCKED), left=[A]
    )
    breaks(
        "I1 was set aside, and is not gone",
        leased().add(
            "turn", turn("dead", "g", 7, A, "why", ""), [["ok", 0], [], -1], letter(A), UNLOCKED
        ),
        left=[A],
        dead=ONE_LETTER,
    )
    breaks("I1 not among the dead", History().publish(A).skip(A, letter(A)))
    breaks("I1 no operation set it aside", History(), dead=ONE_LETTER)
    breaks(
        "I1 is not what was set aside",
        History().publish(A).skip(A, letter(A)),
        dead={"1-0": element(A, body=b"2")},
    )
    breaks(
        "I1 as one of group 'h'",
        History().publish(A).skip(A, letter(A, group="h")),
        dead=ONE_LETTER,
    )
    breaks(
        "I1 took the dead letter", skipped().add("drop", (1, "1-0"), [1], DROPPED), dead=ONE_LETTER
    )
    breaks(
        "I1 took the dead letter",
        skipped().add("trim", ("", 2), [1], TRIMMED),
        dead={"2-0": element(B)},
    )
    breaks("I1 took the dead letter", skipped().add("trim", ("", 1), [1], DROPPED), dead=ONE_LETTER)
    breaks(
        "I1 took the dead letter",
        skipped().add("trim", (10**13, ""), [1], TRIMMED),
        dead={"2-0": element(B)},
    )
    breaks(
        "I1 and is nowhere",
        History().add("publish", ("me", 1, "fair", "0", "g", A, "1"), ["ok", 1]),
    )
    breaks("I1 and no operation stored it", History(), published("invoke"), published("ok"))
    breaks("I1 and no handler was called", done(), handled("invoke", A, 7))
    breaks(
        "I1 and no handler returned",
        done(),
        handled("invoke", A, 7),
        handled("invoke", B, 8),
        handled("ok", A, 7),
    )
    breaks("I1 and nothing is noted of it", History().schedule(A, NOTED + element(A)))
    breaks(
        "I1 turn forgot scheduled message",
        History()
        .schedule(A, NOTED + element(A))
        .add("turn", turn(), [[], [], -1], ("HDEL", "scheduled:data", 1, A)),
    )
    breaks(
        "I1 is not what was scheduled",
        History().schedule(A, NOTED + element(A)),
        scheduled={A: NOTED + element(A, body=b"2")},
    )
    breaks(
        "I1 is not what was to join",
        History()
        .schedule(A, NOTED + element(A))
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
    another, longer = element(A, body=b"2"), element(A, expires_ms=1)
    for noted in (b"M000000001h" + element(A), NOTED + another, NOTED + longer):
        history = History().schedule(A, noted)
        breaks("I1 is not what was published", history, scheduled={A: noted})
    breaks("I1 is not what was published", EXPIRED, left=[EXPIRED_ELEMENT])
    breaks("I1 is not what was published", MORTAL, left=[MORTAL_ELEMENT])
    breaks("I1 whose key was free again", deduplicated(2_000, "key"), left=[A])
    breaks("I1 which has not its key", deduplicated(60_000, "another"), left=[A])
    breaks("I1 was answered 4 where 1", History().publish(A, depth=3), left=[A])
    breaks("I1 operation 3 follows 0", History().add("stop", ("why", ""), ["ok"], number=3))


def test_i2_i3_each_message_is_handled_in_its_turn():
    breaks("I2 is waiting in the end", History().publish(A), left=[A], drained=True)
    breaks(
        f"I3 {B} of group 'g' was leased before {A} had ended",
        History().publish(A, B).add("claim", CLAIM, lease(B), LOCKED),
        left=[A, B],
        locked=7,
    )
    breaks(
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
    breaks(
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
    breaks(
        "I3 returned so that it begins with",
        dead().add(
            "redrive", *RETURNED, ("LPUSH", "q:g", 3, element(A)), ("XDEL", "dead", 1, "1-0")
        ),
        left=[A, B, C],
        locked=8,
    )
    breaks(
        "I3 was started before",
        wide(A, B).add(
            "claim",
            CLAIM,
            [[], -1],
            ("LREM", "q:g", 1, 1, element(B)),
            ("RPUSH", f"q:g\udcff{B}", 1, element(B)),
        ),
        left=[A],
        started=[B],
    )


def test_i4_i5_a_group_has_one_lease_and_what_comes_late_changes_nothing():
    breaks("I4 leased again while token 7", leased().claim(A, 8, deliveries=2), **HOLDS_A_AGAIN)
    breaks(
        "I4 leased again while token 7",
        leased().wait(20).renew(7).wait(20).claim(A, 8, deliveries=2),
        **HOLDS_A_AGAIN,
    )
    breaks(
        "I4 set_tier ended the lease",
        leased().add("set_tier", ("g", 2), ["ok", "0"], UNLOCKED),
        left=[A],
    )
    breaks(
        "I4 recover ended the lease",
        leased().add("recover", ("bert", 0, 0, "0"), ["0", 1], UNLOCKED),
        left=[A],
    )
    breaks(
        "I4 that is not on the server", History().publish(A).add("claim", CLAIM, lease()), left=[A]
    )
    breaks("I4 which no claim gave", History().publish(A), **HOLDS_A)
    breaks(
        "I4 its width is 2", wide(A, B, C).start(A, 7).start(B, 8).start(C, 9), started=[A, B, C]
    )
    breaks("I4 which no lease of it has", leased(), handled("invoke", A, 6), **HOLDS_A)
    breaks("I5 accepted, but 8 holds it", leased_again().ack(A, 7))
    breaks("I5 accepted, but no lease holds it", leased().wait(31).ack(A, 7))
    breaks(
        "I5 is the head",
        History()
        .publish(A, B)
        .claim(A, 7)
        .add("ack", ("g", 7, B), ["ok", 1], ("LPOP", "q:g", [element(A)], 1), UNLOCKED),
        left=[B],
    )
    breaks(
        "I1+I5 a refused settlement",
        leased_again().add("ack", ("g", 7, A), ["stale", 0], ("LPOP", "q:g", [element(A)], 1)),
        locked=8,
    )
    breaks(
        "I4+I5 a refused settlement",
        leased_again().add(
            "turn", turn("retry", "g", 7, A, 0, ""), [["stale", 0], [], -1], UNLOCKED
        ),
        left=[A],
    )
    breaks(
        "I5 under token 7 after 7",
        leased().ack(A, 7).publish(B, sequence=2).claim(B, 7),
        left=[B],
        locked=7,
    )
    breaks("I5 which is not that of its lease", leased_again().renew(7), **HOLDS_A_AGAIN)
    breaks("I5 refused, and had an effect", leased_again().renew(7, "stale"), **HOLDS_A_AGAIN)


def test_i6_i7_the_doctor_is_content_and_attempts_are_bounded():
    breaks("I6 a group stands nowhere", History(), audit=["a group stands nowhere"])
    breaks("I7 not 2 and 1", leased().nack(A, 7).claim(A, 8), **HOLDS_A_AGAIN)
    breaks(
        "I7 was leased while halted",
        halted().claim(A, 8, deliveries=2, failures="1 1700000000500"),
        **HOLDS_A_AGAIN,
    )
    breaks("I7 in attempt 3", leased(), handled("invoke", A, 7, 3), **HOLDS_A, max_attempts=2)
    breaks(
        "I7 after 1 crashes",
        leased_again(),
        handled("invoke", A, 8),
        **HOLDS_A_AGAIN,
        max_crashes=1,
    )
    breaks("I7 was handled twice", leased(), *(handled("invoke", A, 7),) * 2, **HOLDS_A)


def test_i8_a_call_has_one_effect():
    breaks("I8 had been done", History().publish(A).publish(B, depth=1), left=[A, B])
    breaks(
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
    breaks(
        "I8 was said to be a repetition",
        History().add("publish", ("me", 1, "fair", "0", "g", A, "1"), ["repeated"]),
    )
    breaks(
        "I8 release 1 under",
        leased()
        .add(*RELEASE, ["ok", "7"], UNLOCKED)
        .claim(A, 8)
        .add(*RELEASE, ["ok", "8"], UNLOCKED),
        left=[A],
    )
    breaks(
        "I8 published under one key",
        History()
        .publish_with(A, ("RPUSH", "q:g", 1, element(A)), dedup_key="key", dedup_ms=300_000)
        .publish_with(
            B, ("RPUSH", "q:g", 2, element(B)), sequence=2, dedup_key="key", dedup_ms=300_000
        ),
        left=[A, B],
    )
    breaks(
        "I8 appeared in group 'g' by start",
        History().add("start", ("once",), ["ok"], ("RPUSH", "q:g", 1, element(A))),
        left=[A],
    )
    breaks(
        "I8 was refused, and was stored",
        History().publish(A),
        published("invoke"),
        published("fail"),
        left=[A],
    )
    breaks(
        "I8 failed half-way",
        History().add(
            "publish",
            ("me", 1, "fair", "0", "g", A, "1"),
            None,
            ("RPUSH", "q:g", 1, element(A)),
            error="ERR no more memory",
        ),
        left=[A],
    )
    breaks(
        "I8 was scheduled by reschedule",
        History().add(
            "reschedule", (A, "+1000"), ["ok"], ("HSET", "scheduled:data", 0, A, NOTED + element(A))
        ),
        scheduled={A: NOTED + element(A)},
    )


def test_i9_i10_work_is_bounded_and_leases_end():
    breaks("I9 called 500 commands", History().add("stop", ("why", ""), ["ok"], commands=500))
    breaks(
        "I10 not 30000",
        History().publish(A).add("claim", CLAIM, lease(), ("SET", "lock:g", "OK", 7, "NX")),
        **HOLDS_A,
    )
    breaks("I10 was renewed for 90000 ms", leased().renew(7, lasts_ms=90_000), **HOLDS_A)
    held = History().publish(A).claim(A, 7, worker="host:17:ab").wait(10).renew(7)
    for who in (killed(8, worker="host:17:ab"), killed(8, killed=17)):
        breaks("I10 after its worker was killed", held, who, **HOLDS_A)


def test_the_checker_counts_what_must_not_happen():
    history = History().publish(A, B).claim(A, 7).nack(A, 7, left=2)
    history.claim(A, 8, deliveries=2, failures="1 1700000000500").ack(A, 8, left=1)
    history.claim(B, 9).ack(B, 9).add("ack", ("g", 9, B), ["stale", 0])
    counts = {"published": 2, "confirmed": 2, "delivered": 2, "redelivered": 1, "stale_settles": 1}
    assert judged(history, drained=True) == Verdict(**counts)
    assert judged(History().publish(A)).lost == 1
    assert judged(leased().claim(A, 8, deliveries=2), **HOLDS_A_AGAIN).double_leases == 1
    early = History().publish(A, B).add("claim", CLAIM, lease(B), LOCKED)
    assert judged(early, left=[A, B], locked=7).out_of_order == 1


def test_a_message_in_two_shards_is_noticed():
    shards = {prefix: History().publish(A).operations for prefix in ("gq:{a:0}", "gq:{a:1}")}
    state = ShardState(lists={b"g": (element(A),)})
    [finding] = check(shards, [], dict.fromkeys(shards, state), Limits()).findings
    assert finding == f"I1 all shards: message {A} is in gq:{{a:0}} and gq:{{a:1}}"
