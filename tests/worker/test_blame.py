"""The decision table for crashes, timeouts and interruptions."""

from __future__ import annotations

from groupqueue.worker import blame
from groupqueue.worker.blame import Evidence, Verdict

RUN, ISOLATE, TIMED_OUT, POISON = Verdict
TIMED_OUT_BEFORE = Evidence(has_timed_out=True)


def test_verdicts_on_decoded_messages() -> None:
    # The evidence, the limit, whether the handler is async, and the verdicts after 0 to 4 crashes.
    for evidence, limit, is_async, expected in [
        (Evidence(), 3, False, [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
        (Evidence(), 2, False, [RUN, ISOLATE, ISOLATE, ISOLATE, ISOLATE]),
        (Evidence(), 1, False, [RUN, POISON, POISON, POISON, POISON]),
        (Evidence("call", is_proven=True), 3, False, [ISOLATE, ISOLATE, ISOLATE, POISON, POISON]),
        (Evidence("load", is_proven=True), 3, False, [ISOLATE, ISOLATE, ISOLATE, POISON, POISON]),
        (Evidence("call"), 3, False, [ISOLATE] * 5),
        (Evidence("coalesce", is_proven=True), 3, False, [ISOLATE] * 5),
        (TIMED_OUT_BEFORE, 3, False, [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
        (TIMED_OUT_BEFORE, 3, True, [RUN, RUN, RUN, ISOLATE, ISOLATE]),
        (Evidence("quarantined"), 3, False, [ISOLATE] * 5),
        (Evidence("quarantined"), 1, False, [ISOLATE, POISON, POISON, POISON, POISON]),
        (Evidence("from-a-newer-release"), 3, False, [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
        (Evidence("timeout"), 3, False, [TIMED_OUT] * 5),
    ]:
        verdicts = [
            blame.judge(evidence._replace(crashes=n), limit, is_async=is_async) for n in range(5)
        ]
        assert verdicts == expected, evidence


def test_verdicts_before_decoding() -> None:
    for evidence, limits, expected in [
        (Evidence(), (3, 3), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
        (Evidence(), (1, 1), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
        (Evidence(), (3, 5), [RUN, RUN, RUN, RUN, ISOLATE]),
        (Evidence("decode", is_proven=True), (3, 3), [RUN, RUN, ISOLATE, POISON, POISON]),
        (Evidence("decode"), (3, 3), [RUN, RUN, ISOLATE, ISOLATE, ISOLATE]),
        (Evidence("call"), (3, 3), [RUN] * 5),
        (Evidence("timeout"), (3, 3), [RUN] * 5),
        (TIMED_OUT_BEFORE, (3, 3), [RUN, RUN, RUN, ISOLATE, ISOLATE]),
        (Evidence("quarantined"), (3, 3), [ISOLATE] * 5),
    ]:
        verdicts = [blame.judge_undecoded(evidence._replace(crashes=n), *limits) for n in range(5)]
        assert verdicts == expected, evidence


def test_only_an_unexplained_death_in_isolation_reserves_the_worker() -> None:
    def get_seconds(evidence: Evidence) -> list[float]:
        return [blame.get_reservation_seconds(evidence._replace(crashes=n), 3) for n in (1, 3, 5)]

    assert get_seconds(Evidence("call")) == [30, 30, 120]
    for evidence in (Evidence(), Evidence("quarantined"), Evidence("call", is_proven=True)):
        assert get_seconds(evidence) == [0, 0, 0]


def test_cause_of_a_timeout() -> None:
    assert blame.caused_timeout(is_sole_message=True, is_delayed=False, is_isolated=False)
    assert blame.caused_timeout(is_sole_message=True, is_delayed=True, is_isolated=True)
    assert not blame.caused_timeout(is_sole_message=True, is_delayed=True, is_isolated=False)
    assert not blame.caused_timeout(is_sole_message=False, is_delayed=False, is_isolated=True)
