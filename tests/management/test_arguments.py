"""Do the words of a command line become the values that they mean, or a clear refusal?"""

from __future__ import annotations

import argparse
import datetime

import pytest
from django.utils import timezone

from groupqueue.core.inspection.details import LetterFilter
from groupqueue.management import arguments
from tests.management.conftest import QueueHelper, run_cli
from tests.table_rows import row

UTC = datetime.UTC


def test_a_moment_is_iso_8601_in_the_current_zone() -> None:
    for text, expected in [
        ("2026-01-31T09:30:00+02:00", datetime.datetime(2026, 1, 31, 7, 30, tzinfo=UTC)),
        ("2026-01-31T09:30:00Z", datetime.datetime(2026, 1, 31, 9, 30, tzinfo=UTC)),
        ("2026-01-31 09:30", datetime.datetime(2026, 1, 31, 9, 30, tzinfo=UTC)),
        ("2026-01-31", datetime.datetime(2026, 1, 31, tzinfo=UTC)),
    ]:
        assert arguments.moment(text) == expected

    with timezone.override("Asia/Tokyo"):
        found = arguments.moment("2026-01-31T09:30")

    assert found == datetime.datetime(2026, 1, 31, 0, 30, tzinfo=UTC)


def test_a_moment_may_be_a_while_ago() -> None:
    for text, seconds in [("90s", 90), ("15m", 900), ("2h", 7200), ("1.5h", 5400), ("7d", 604_800)]:
        before = timezone.now()
        found = arguments.moment(text)
        after = timezone.now()

        length = datetime.timedelta(seconds=seconds)
        assert before <= found + length <= after


def test_what_is_no_moment_is_refused() -> None:
    for text in [
        "",
        "yesterday",
        "2h ago",
        "-2h",
        "99999999d",
        "2026-13-01",
        "2026-02-30T10:00",
        "h",
    ]:
        with row(text), pytest.raises(argparse.ArgumentTypeError):
            arguments.moment(text)


def test_a_length_of_time_is_seconds_or_says_its_unit() -> None:
    for text, expected in [("90", 90), ("0.5", 0.5), ("90s", 90), ("1.5h", 5400), ("7d", 604_800)]:
        assert arguments.length(text) == expected

    for text in ["", "-5", "2w", "nan", "h", "soon"]:
        with row(text), pytest.raises(argparse.ArgumentTypeError, match="seconds"):
            arguments.length(text)

    for text in ["nan", "inf", "-1", "x"]:
        with row(text), pytest.raises(argparse.ArgumentTypeError, match="seconds"):
            arguments.seconds(text)


def test_a_moment_to_come_is_not_a_while_ago() -> None:
    expected = datetime.datetime(2026, 1, 31, 9, 30, tzinfo=UTC)
    assert arguments.moment_to_come("2026-01-31T09:30Z") == expected
    with pytest.raises(argparse.ArgumentTypeError):
        arguments.moment_to_come("2h")


def test_a_tier_is_from_0_to_4_and_all_else_is_refused_with_what_was_given() -> None:
    assert [arguments.tier(text) for text in "01234"] == [0, 1, 2, 3, 4]
    for text in ["", "one", "1.5", "-1", "5", "nan"]:
        with row(text), pytest.raises(argparse.ArgumentTypeError, match="0 to 4"):
            arguments.tier(text)


def test_a_selection_in_words() -> None:
    moment = datetime.datetime(2026, 1, 31, tzinfo=UTC)
    wanted = LetterFilter(
        entries=("1-0", "2-0", "1-0"),
        group="g\n",
        topic="t",
        reason="r",
        error="e",
        since=moment,
        until=moment,
    )

    assert arguments.selection_in_words(wanted) == (
        "2 by entry id, group 'g\\n', topic 't', reason 'r', error 'e',"
        " since 2026-01-31T00:00:00+00:00, until 2026-01-31T00:00:00+00:00"
    )
    assert arguments.selection_in_words(LetterFilter()) == "all"


def test_two_dashes_are_no_number_moment_or_choice(helper: QueueHelper) -> None:
    helper.dead_letter("group")
    for given in [
        ("stats", "--max-lag=--"),
        ("stats", "--max-dead=--"),
        ("dead", "--since=--"),
        ("redrive", "--until=--"),
        ("drop", "--yes", "--since=--"),
        ("doctor", "--fail-level=--"),
        ("watch", "--count=--"),
    ]:
        said = run_cli(*given)

        assert said.code in (1, 2), given
        assert "argument" in said.error
    assert helper.queue.dead_letters().total == 1


def test_two_dashes_are_taken_as_text_or_refused(helper: QueueHelper) -> None:
    """Which of the two depends on the version of argparse."""
    helper.dead_letter("other")
    helper.publish("group")
    for given in [
        ("pause", "--why=--", "group"),
        ("stop", "--yes", "--why=--"),
        ("skip", "--yes", "--", "group", "--"),
        ("drop", "--yes", "--group=--"),
        ("drop", "--yes", "--topic=--"),
        ("purge", "--yes", "--queue=--", "group"),
        ("rate", "--group=--", "5/s"),
    ]:
        said = run_cli(*given)

        assert said.code in (0, 1, 2), given
        assert bool(said.code) == bool(said.error), given
    assert helper.waiting("group") == [1]
    assert helper.queue.dead_letters().total == 1
    assert helper.queue.snapshot().rate == "", "a group's rate is not taken for the queue's"


def test_a_message_may_be_named_by_bytes_that_are_no_text(helper: QueueHelper) -> None:
    for verb in [("cancel", "--yes"), ("reschedule", "--delay", "5")]:
        said = run_cli(*verb, "--", "\udcff")

        assert said.code == 1
        assert "Traceback" not in said.error
