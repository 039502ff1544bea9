"""Tests for the summary of dead letters on the Errors page and in the `errors` subcommand."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection import dead_letter_errors
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form, Page
from tests.management.conftest import run_cli
from tests.management.sharded_queue import SHARDS, ShardedQueue


@pytest.fixture
def sharded(default_client: redis.Redis, settings: Any) -> ShardedQueue:
    """Four kinds of dead letter. The name of one exception contains that of another."""
    sharded = ShardedQueue(default_client, settings)
    for shard in range(3):
        sharded.dead_letter(shard, f"{shard + 1}000-0", error=f"KeyError: <i>secret {shard}")
    for shard in range(2):
        sharded.dead_letter(shard, "5000-0", error="TimeoutError: secret")
    sharded.dead_letter(0, "6000-0", error="ReadTimeoutError: secret")
    sharded.dead_letter(0, "7000-0", error="", reason="secret")
    return sharded


def get_counts(page: Page) -> dict[str, str]:
    rows = page.tables["failures"]
    return {row["Error"].title: row["Dead letters"].text for row in rows}


def redrive(sharded: ShardedQueue, client: Client, form: Form) -> set[str]:
    """Submit a form, apply the filter of its job, and return the entries that were redriven."""
    before = set(sharded.entries)
    assert client.post(form.action, form.fields).status_code == 302
    job: Any = sharded.queue.jobs()[-1].request
    assert job.kind == "redrive"
    sharded.queue.redrive(job.filter)
    return before - set(sharded.entries)


@pytest.mark.usefixtures("sharded")
def test_page_and_subcommand_count_each_kind(viewer: Client) -> None:
    page = get_page(viewer, admin_url("errors"))
    summary = run_cli("errors", "--json").document["dead_letters"]

    counts = {"KeyError": "3", "TimeoutError": "2", "Other errors": "1", "ReadTimeoutError": "1"}
    assert get_counts(page) == counts
    assert [kind["count"] for kind in summary["kinds"]] == [3, 2, 1, 1]
    row, kind = page.tables["failures"][0], summary["kinds"][0]
    assert "<i>secret 2" in row["Error"].text
    assert row["First seen"].title == kind["first_at"].replace("T", " ")
    assert row["Last seen"].title == kind["last_at"].replace("T", " ")
    assert (kind["first_at"][17:19], kind["last_at"][17:19]) == ("01", "03")
    assert 'Errors <span class="count">7</span>' in page.html
    assert page.controls() == []
    assert "no errors" not in run_cli("errors").stdout
    assert "KeyError: <i>secret 2" in run_cli("errors").stdout


@pytest.mark.usefixtures("sharded")
def test_summary_is_filtered_and_paginated(viewer: Client) -> None:
    assert get_counts(get_page(viewer, admin_url("errors"), error="secret 1")) == {"KeyError": "1"}
    assert get_counts(get_page(viewer, admin_url("errors"), dead="3")) == {"ReadTimeoutError": "1"}
    assert "failures" not in get_page(viewer, admin_url("errors"), topic="other").tables
    document = run_cli("errors", "--error=timeout", "--start=1", "--json").document
    assert [kind["exception"] for kind in document["dead_letters"]["kinds"]] == ["ReadTimeoutError"]


@pytest.mark.parametrize("show_errors", [True, False])
def test_redrive_affects_only_the_counted_dead_letters(
    sharded: ShardedQueue, manager: Client, settings: Any, *, show_errors: bool
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHOW_ERRORS": show_errors}}
    page = get_page(manager, admin_url("errors"))
    keys, timeouts, others, _read_timeouts = page.controls()
    sharded.dead_letter(0, "8000-0", error="KeyError: after the page was loaded")

    assert ("secret" in page.html) == show_errors
    assert redrive(sharded, manager, others) == {"7000-0@0"}
    assert redrive(sharded, manager, timeouts) == {"5000-0@0", "5000-0@1"}
    assert redrive(sharded, manager, keys) == {"1000-0@0", "2000-0@1", "3000-0@2"}


def test_scan_is_bounded_and_redrive_leaves_unscanned_kinds(
    sharded: ShardedQueue, manager: Client, calls_made: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_errors, "MAX_LISTED_PER_CALL", 2)
    monkeypatch.setattr(dead_letter_errors, "MAX_CALLS", 2 * SHARDS)
    sharded.dead_letter(0, "7500-0", error="Reject: don't repeat after OSError: down")
    for number in range(9):
        sharded.dead_letter(0, f"8000-{number}", error="OSError: down")

    page = get_page(manager, admin_url("errors"))

    assert calls_made.count("dead_errors") == SHARDS + 1
    assert get_counts(page)["OSError"] == "4"
    assert "newest 7 of 17" in page.texts["failures"]
    assert not run_cli("errors", "--json").document["dead_letters"]["is_complete"]
    counted = {f"8000-{number}@0" for number in range(5, 9)}
    assert redrive(sharded, manager, page.controls()[0]) == counted


def test_job_shows_its_cutoff_as_a_time(sharded: ShardedQueue, manager: Client) -> None:
    redrive(sharded, manager, get_page(manager, admin_url("errors")).controls()[0])

    assert "up to 1970-01-01 00:00:07" in get_page(manager, admin_url("jobs")).html


def test_large_dead_letters_end_a_call_early(
    sharded: ShardedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_errors, "MAX_CALLS", 1)
    element = b"0" * 58 + JSONCodec().encode("large", "x" * 600_000, None)
    for number in range(9):
        sharded.dead_letter(0, f"8000-{number}", element=element)

    summary = run_cli("errors", "--topic=large", "--json").document["dead_letters"]

    assert (summary["kinds"][0]["count"], summary["is_complete"]) == (8, False)
