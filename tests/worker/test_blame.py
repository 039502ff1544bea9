"""The decision table for crashes, timeouts and interruptions."""

from __future__ import annotations

import itertools

from groupqueue.worker.blame import Evidence, Verdict, judge

RUN, ISOLATE, TIMED_OUT, POISON = Verdict

# The verdicts after 0, 1, 2, 3 and 4 crashes.
TABLE = [
    # Decoded messages.
    (Evidence(limit=3), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
    (Evidence(limit=2), [RUN, ISOLATE, ISOLATE, ISOLATE, ISOLATE]),
    (Evidence(limit=1), [RUN, POISON, POISON, POISON, POISON]),
    (Evidence("call", limit=3), [ISOLATE, ISOLATE, ISOLATE, POISON, POISON]),
    (Evidence("load", limit=3), [ISOLATE, ISOLATE, ISOLATE, POISON, POISON]),
    (Evidence("coalesce", limit=3), [ISOLATE] * 5),
    (Evidence(limit=3, has_timed_out=True), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
    (Evidence(limit=3, has_timed_out=True, is_async=True), [RUN, RUN, RUN, ISOLATE, ISOLATE]),
    (Evidence("interrupted-1", limit=3), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
    (Evidence("interrupted-2", limit=3), [ISOLATE] * 5),
    (Evidence("interrupted-99", limit=1), [ISOLATE, POISON, POISON, POISON, POISON]),
    (Evidence("from-a-newer-release", limit=3), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
    # Before decoding.
    (Evidence(limit=3, highest_limit=3), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
    (Evidence(limit=1, highest_limit=1), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
    (Evidence(limit=3, highest_limit=5), [RUN, RUN, RUN, RUN, ISOLATE]),
    (Evidence("decode", limit=3, highest_limit=3), [RUN, RUN, ISOLATE, POISON, POISON]),
    (Evidence("call", limit=3, highest_limit=3), [RUN] * 5),
    (Evidence(limit=3, highest_limit=3, has_timed_out=True), [RUN, RUN, RUN, ISOLATE, ISOLATE]),
    (Evidence("interrupted-2", limit=3, highest_limit=3), [ISOLATE] * 5),
    # Timeouts.
    (Evidence("timeout"), [TIMED_OUT] * 5),
    (Evidence("timeout", is_delayed=True), [RUN] * 5),
    (Evidence("timeout", is_delayed=True, is_isolated=True), [TIMED_OUT] * 5),
    (Evidence("timeout", is_sole_message=False, is_isolated=True), [RUN] * 5),
]


def test_verdicts() -> None:
    for evidence, expected in TABLE:
        assert [judge(evidence._replace(crashes=n)) for n in range(5)] == expected, evidence


def test_interruptions_never_exhaust_a_message() -> None:
    for count, limit, highest in itertools.product(range(9), (1, 2, 3), (None, 3)):
        evidence = Evidence(f"interrupted-{count}", limit=limit, highest_limit=highest)
        assert judge(evidence) is (ISOLATE if count >= 2 else RUN)
