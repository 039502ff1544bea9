"""Tests for command-line argument parsing."""

from __future__ import annotations

import argparse
import datetime

import pytest
from django.utils import timezone

from groupqueue.actions.bulk import describe_filter
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.management import arguments
from tests.management.conftest import QueueHelper, run_cli
from tests.table_rows import row

UTC = datetime.UTC


def test_iso_time_uses_current_time_zone() -> None:
    for text, expected in [
        ("2026-01-31T09:30:00+02:00", datetime.datetime(2026, 1, 31, 7, 30, tzinfo=UTC)),
        ("2026-01-31T09:30:00Z", datetime.datetime(2026, 1, 31, 9, 30, tzinfo=UTC)),
        ("2026-01-31 09:30", datetime.datetime(2026, 1, 31, 9, 30, tzinfo=UTC)),
        ("2026-01-31", datetime.datetime(2026, 1, 31, tzinfo=UTC)),
    ]:
        assert arguments.time_or_age(text) == expected

    with timezone.override("Asia/Tokyo"):
        parsed = arguments.time_or_age("2026-01-31T09:30")

    assert parsed == datetime.datetime(2026, 1, 31, 0, 30, tzinfo=UTC)


def test_time_argument_accepts_relative_time() -> None:
    for text, seconds in [("90s", 90), ("15m", 900), ("2h", 7200), ("1.5h", 5400), ("7d", 604_800)]:
        before = timezone.now()
        parsed = arguments.time_or_age(text)
        after = timezone.now()

        age = datetime.timedelta(seconds=seconds)
        assert before <= parsed + age <= after


def test_invalid_time_is_rejected() -> None:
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
            arguments.time_or_age(text)


def test_duration_accepts_seconds_or_units() -> None:
    for text, expected in [("90", 90), ("0.5", 0.5), ("90s", 90), ("1.5h", 5400), ("7d", 604_800)]:
        assert arguments.duration(text) == expected

    for text in ["", "-5", "2w", "nan", "h", "soon"]:
        with row(text), pytest.raises(argparse.ArgumentTypeError, match="seconds"):
            arguments.duration(text)

    for text in ["nan", "inf", "-1", "x"]:
        with row(text), pytest.raises(argparse.ArgumentTypeError, match="seconds"):
            arguments.seconds(text)


def test_iso_time_argument_rejects_relative_time() -> None:
    expected = datetime.datetime(2026, 1, 31, 9, 30, tzinfo=UTC)
    assert arguments.iso_time("2026-01-31T09:30Z") == expected
    with pytest.raises(argparse.ArgumentTypeError):
        arguments.iso_time("2h")


def test_tier_must_be_in_range() -> None:
    assert [arguments.tier(text) for text in "01234"] == [0, 1, 2, 3, 4]
    for text in ["", "one", "1.5", "-1", "5", "nan"]:
        with row(text), pytest.raises(argparse.ArgumentTypeError, match="0 to 4"):
            arguments.tier(text)


def test_dead_letter_filter_description_includes_every_criterion() -> None:
    timestamp = datetime.datetime(2026, 1, 31, tzinfo=UTC)
    selection = DeadLetterFilter(
        entries=("1-0", "2-0", "1-0", "3-0", "4-0"),
        group="g\n",
        topic="t",
        reason="r",
        error="e",
        since=timestamp,
        until=timestamp,
    )

    description = describe_filter(selection)

    for value in ("1-0, 2-0, 3-0 and 1 more", "'g\\n'", "'t'", "'r'", "'e'"):
        assert value in description
    assert description.count("2026-01-31 00:00:00 UTC") == 2
    assert describe_filter(DeadLetterFilter()) == "all"


def test_double_dash_is_rejected_as_the_value_of_a_non_string_option(helper: QueueHelper) -> None:
    helper.dead_letter("group")
    for argv in [
        ("stats", "--max-lag=--"),
        ("stats", "--max-dead=--"),
        ("dead", "--since=--"),
        ("redrive", "--until=--"),
        ("drop", "--yes", "--since=--"),
        ("doctor", "--fail-level=--"),
        ("watch", "--count=--"),
    ]:
        result = run_cli(*argv)

        assert result.code in (1, 2), argv
        assert "argument" in result.error
    assert helper.queue.dead_letters().total == 1


def test_double_dash_as_an_argument_value_does_not_delete_messages(helper: QueueHelper) -> None:
    """Check that `--` is safe as a value. Some Python versions accept it and others reject it."""
    helper.dead_letter("other")
    helper.publish("group")
    for argv in [
        ("pause", "--comment=--", "group"),
        ("stop", "--yes", "--comment=--"),
        ("skip", "--yes", "--", "group", "--"),
        ("drop", "--yes", "--group=--"),
        ("drop", "--yes", "--topic=--"),
        ("purge", "--yes", "--queue=--", "group"),
        ("rate", "--group=--", "5/s"),
    ]:
        result = run_cli(*argv)

        assert result.code in (0, 1, 2), argv
        assert bool(result.code) == bool(result.error), argv
    assert helper.waiting("group") == [1]
    assert helper.queue.dead_letters().total == 1
    assert helper.queue.snapshot().rate == "", "the group's rate was applied to the queue"


def test_message_id_with_invalid_utf8_causes_error_without_traceback(helper: QueueHelper) -> None:
    for subcommand in [("cancel", "--yes"), ("reschedule", "--delay", "5")]:
        result = run_cli(*subcommand, "--", "\udcff")

        assert result.code == 1
        assert "Traceback" not in result.error


def test_commands_work_without_time_zone_support(helper, settings):
    settings.USE_TZ = False
    helper.halt("order-17")
    helper.dead_letter("order-18")

    assert "halted" in run_cli("find", "order").stdout
    assert "order-18" in run_cli("dead", "--since", "2h").stdout
    assert run_cli("resume", "--since", "2h", "--yes", "--json").document["groups"] == 1
