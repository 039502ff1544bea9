"""Tests for the summary of dead letters on the Errors page and in the `errors` subcommand."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue.core.codec import JSONCodec
from groupqueue.core.inspection import recent_dead_letters
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form, Page
from tests.management.conftest import run_cli
from tests.management.sharded_queue import GROUPS, SHARDS, ShardedQueue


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


def open_count(client: Client, error: str) -> Page:
    """Follow the count of the row that has the given header."""
    page = get_page(client, admin_url("errors"))
    urls = [url for _, tag in page.tags if "dead/?" in (url := tag.get("href") or "")]
    urls = [url for url in urls if "topic=" in url]
    return Page(client.get(dict(zip(get_counts(page), urls, strict=True))[error]))


def raised_at(line: int) -> str:
    return f'Traceback:\n  File "/srv/shop/billing.py", line {line}, in run\n    run()\nKeyError'


def hide_errors(settings: Any) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"SHOW_ERRORS": False}}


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

    counts = {
        "KeyError: <i>secret #": "3",
        "TimeoutError: secret": "2",
        "Other errors": "1",
        "ReadTimeoutError: secret": "1",
    }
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
    filtered = get_page(viewer, admin_url("errors"), error="secret 1")
    assert get_counts(filtered) == {"KeyError: <i>secret #": "1"}
    last = get_page(viewer, admin_url("errors"), dead="3")
    assert get_counts(last) == {"ReadTimeoutError: secret": "1"}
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


def test_redrive_says_if_it_runs_skipped_messages(sharded: ShardedQueue, manager: Client) -> None:
    sharded.dead_letter(0, "8000-0", error="KeyError: <i>secret 9", reason="skipped")

    page = get_page(manager, admin_url("errors"))
    everything, _delete = get_page(manager, admin_url("dead")).controls()
    filtered, _delete = get_page(manager, admin_url("dead"), reason="why").controls()

    expected = [True, False, False, False]
    assert ["skipped" in row["Error"].text for row in page.tables["failures"]] == expected
    assert ["skipped" in form.text for form in page.controls()] == expected
    assert ("skipped" in everything.text, "skipped" in filtered.text) == (True, False)
    assert "8000-0@0" not in redrive(sharded, manager, filtered)
    [keys] = get_page(manager, admin_url("errors"), error="KeyError").controls()
    assert redrive(sharded, manager, keys) == {"8000-0@0"}


def test_scan_is_bounded_and_redrive_leaves_unscanned_kinds(
    sharded: ShardedQueue, manager: Client, calls_made: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_dead_letters, "MAX_READ_PER_CALL", 2)
    monkeypatch.setattr(recent_dead_letters, "MAX_CALLS", 2)
    sharded.dead_letter(0, "7500-0", error="Reject: don't repeat after OSError: down")
    for number in range(9):
        sharded.dead_letter(0, f"8000-{number}", error="OSError: down")

    page = get_page(manager, admin_url("errors"))

    assert calls_made.count("letters") == SHARDS + 1
    assert get_counts(page)["OSError: down"] == "4"
    assert "newest 7 of 17" in page.texts["failures"]
    assert not run_cli("errors", "--json").document["dead_letters"]["is_complete"]
    counted = {f"8000-{number}@0" for number in range(5, 9)}
    assert redrive(sharded, manager, page.controls()[0]) == counted


def test_job_shows_its_cutoff_as_a_time(sharded: ShardedQueue, manager: Client) -> None:
    redrive(sharded, manager, open_count(manager, "KeyError: <i>secret #").controls()[0])

    assert "up to 1970-01-01 00:00:07" in get_page(manager, admin_url("jobs")).html


def test_large_dead_letters_end_a_call_early(
    sharded: ShardedQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_dead_letters, "MAX_CALLS", 1)
    element = b"0" * 58 + JSONCodec().encode("large", "x" * 600_000, None)
    for number in range(9):
        sharded.dead_letter(0, f"8000-{number}", element=element)

    summary = run_cli("errors", "--topic=large", "--json").document["dead_letters"]

    assert (summary["kinds"][0]["count"], summary["is_complete"]) == (1, False)


@pytest.mark.parametrize("is_hidden", [False, True])
@pytest.mark.parametrize("via_list", [False, True])
def test_each_place_in_the_code_has_its_own_row(
    default_client: redis.Redis, manager: Client, settings: Any, *, is_hidden: bool, via_list: bool
) -> None:
    sharded = ShardedQueue(default_client, settings)
    if is_hidden:
        hide_errors(settings)
    for shard in range(2):
        sharded.dead_letter(shard, "1-0", error="KeyError: 'vat_number'", traceback=raised_at(17))
    sharded.dead_letter(0, "2-0", error="KeyError: 'crm_id'", traceback=raised_at(170))
    sharded.dead_letter(0, "3-0", error="KeyError: 'crm_id'")
    sharded.dead_letter(0, "4-0", error="")
    expected = {
        "KeyError at shop/billing.py:17": {"1-0@0", "1-0@1"},
        "Other errors": {"4-0@0"},
        "KeyError" if is_hidden else "KeyError: 'crm_id'": {"3-0@0"},
        "KeyError at shop/billing.py:170": {"2-0@0"},
    }
    page = get_page(manager, admin_url("errors"))
    forms = dict(zip(get_counts(page), page.controls(), strict=True))
    if via_list:
        lists = {error: open_count(manager, error) for error in expected}
        assert [len(listed.tables["dead"]) for listed in lists.values()] == [2, 1, 1, 1]
        assert any("crm_id" in listed.html for listed in lists.values()) != is_hidden
        forms = {error: listed.controls()[0] for error, listed in lists.items()}

    assert ("crm_id" in page.html) != is_hidden
    assert {error: redrive(sharded, manager, form) for error, form in forms.items()} == expected


def test_row_shows_the_different_errors_of_one_line(sharded: ShardedQueue, viewer: Client) -> None:
    for number, key in enumerate(("vat_number", "vat_number", "crm_id", "crm_id")):
        error = f"KeyError: {key}"
        sharded.dead_letter(0, f"9000-{number}", error=error, traceback=raised_at(17))

    row = get_page(viewer, admin_url("errors")).tables["failures"][0]
    kind = run_cli("errors", "--json").document["dead_letters"]["kinds"][0]

    assert (kind["origin"], kind["exception"]) == ("KeyError at shop/billing.py:17", "KeyError")
    for text in (row["Error"].text, run_cli("errors").stdout):
        assert all(part in text for part in (kind["origin"], "vat_number", "crm_id"))


@pytest.mark.usefixtures("sharded")
def test_list_keeps_the_kind_when_it_is_filtered_further(viewer: Client) -> None:
    page = open_count(viewer, "TimeoutError: secret")

    assert "Showing only this error: TimeoutError: secret" in page.html
    assert '<input type="hidden" name="error_kind" value="TimeoutError: secret">' in page.html


def test_rows_do_not_depend_on_hidden_text(
    sharded: ShardedQueue, viewer: Client, settings: Any
) -> None:
    hide_errors(settings)
    sharded.dead_letter(0, "9000-0", error="KeyError: another secret")
    for shard, word in enumerate(("one", "two")):
        sharded.halt(GROUPS[shard])
        sharded.client.hset(sharded.key(shard, "errors"), GROUPS[shard], f"OSError: secret {word}")

    page = get_page(viewer, admin_url("errors"))

    assert get_counts(page)["KeyError"] == "4"
    assert [row["Halted"].text for row in page.tables["errors"]] == ["2"]
    assert "secret" not in page.html
    guess = {"error_kind": "TimeoutError: secret"}
    assert viewer.get(admin_url("dead"), guess).status_code == 403
    assert viewer.get(admin_url("dead"), guess | {"format": "jsonl"}).status_code == 403
    assert "dead" not in get_page(viewer, admin_url("dead"), origin="TimeoutError: secret").tables


def test_list_filtered_by_date_reads_full_pages(
    sharded: ShardedQueue, viewer: Client, calls_made: list[str]
) -> None:
    get_page(viewer, admin_url("dead"), since="1970-01-01")
    with_few_letters = calls_made.count("letters")
    for number in range(60):
        sharded.dead_letter(0, f"99000000-{number}")
    calls_made.clear()

    get_page(viewer, admin_url("dead"), since="1970-01-01")

    assert calls_made.count("letters") == with_few_letters
