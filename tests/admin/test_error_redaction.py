"""Tests for the SHOW_ERRORS setting."""

from __future__ import annotations

import pytest

from groupqueue.actions import bulk
from groupqueue.admin.pages import PAGES
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.management.base import get_action_context
from groupqueue.queues import get_queue
from tests.admin.conftest import admin_url, control_url, publish_and_claim

SECRET = "annlee"
ERROR = f"KeyError: {SECRET}"


@pytest.fixture
def show_errors(shard, settings):
    """Add failed messages to the queue and return a function that sets SHOW_ERRORS."""
    traceback = f'  File "shop/pay.py", line 3, in pay\n{ERROR}'
    for settle in (Settlement.dead, Settlement.halt):
        lease = publish_and_claim(shard, "order", 0, messages=1)
        shard.settle(settle(lease, f"no {SECRET}", ERROR).with_details("pay", traceback))
    shard.settle(Settlement.halt(publish_and_claim(shard, "bare", 0, messages=1), "payload", ERROR))
    shard.nack(publish_and_claim(shard, "parked", 0, messages=1), 300, error=ERROR)
    context = get_action_context(get_queue(), "resume")
    bulk.submit_job(context, "resume", HaltFilter(error=SECRET), per_second=None)

    def configure(value, **keys):
        keys["SHOW_ERRORS"] = value
        settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | keys}

    return configure


def get_group_page(client, **params) -> str:
    return client.get(admin_url("group"), {"group": "order", **params}).content.decode()


@pytest.mark.long
def test_no_page_shows_error_text_when_errors_are_hidden(show_errors, admin_client):
    head_id = get_queue().explain("order").group.head_id
    values = {"entry": get_queue().dead_letters().letters[0].entry, "id": head_id, "topic": "pay"}

    def find_revealing_pages() -> set[str]:
        texts = {"json": get_group_page(admin_client, format="json")}
        for name, page in PAGES.items():
            key = page.required_param or "unused"
            params = {key: values.get(key, "order")}
            response = admin_client.get(admin_url(name), params)
            assert response.status_code == 200 or name == "edit"
            texts[name] = response.content.decode()
        return {name for name, text in texts.items() if SECRET in text}

    expected = {"errors", "dead", "letter", "message", "topic", "group", "json", "jobs", "log"}
    assert find_revealing_pages() >= expected
    show_errors(False, SHOW_PAYLOADS=False)
    assert find_revealing_pages() == set()


@pytest.mark.long
def test_every_page_renders_without_time_zone_support(show_errors, admin_client, settings):
    settings.USE_TZ = False
    values = {"entry": get_queue().dead_letters().letters[0].entry}

    for name, page in PAGES.items():
        key = page.required_param or "unused"
        response = admin_client.get(admin_url(name), {key: values.get(key, "order")})
        assert response.status_code == 200 or name == "edit"


def test_error_text_depends_on_permission_and_redaction_function(show_errors, viewer, admin_client):
    show_errors(lambda text: text.replace(SECRET, "***"))
    assert "KeyError: ***" in get_group_page(viewer)
    assert ERROR in get_group_page(admin_client)

    for value in (False, lambda _: 1 / 0, lambda _: None):
        show_errors(value)
        assert "KeyError: (hidden)" in get_group_page(viewer)


def test_hidden_error_text_cannot_be_searched(show_errors, admin_client):
    show_errors(False, SHOW_PAYLOADS=False)

    for page in ("errors", "dead"):
        assert admin_client.get(admin_url(page), {"error": "ann"}).status_code == 403
    form = {"queue": "default", "wanted": "error=ann"}
    assert admin_client.post(control_url("redrive"), form).status_code == 403


def test_hidden_error_text_cannot_be_searched_for_whitespace(show_errors, admin_client):
    show_errors(False, SHOW_PAYLOADS=False)
    job_count = len(get_queue().jobs())
    form = {"queue": "default", "wanted": "error=%20&until=2100-01-01T00:00:00Z"}

    response = admin_client.post(control_url("resume-many"), form, follow=True)

    assert "must not be empty" in response.content.decode()
    assert len(get_queue().jobs()) == job_count


def test_filtering_by_a_hidden_rejection_reason_is_forbidden(show_errors, admin_client):
    show_errors(False, SHOW_PAYLOADS=False)

    assert admin_client.get(admin_url("dead"), {"reason": f"no {SECRET}"}).status_code == 403
    form = {"queue": "default", "wanted": f"reason=no+{SECRET}&upto=1-0"}
    assert admin_client.post(control_url("drop"), form).status_code == 403
    assert admin_client.get(admin_url("dead"), {"reason": "max_attempts"}).status_code == 200


def test_reasons_that_cannot_contain_exception_text_stay_visible(show_errors, viewer):
    show_errors(False)
    get_queue().pause("parked", "waiting for the bank")

    assert "waiting for the bank" in get_group_page(viewer, group="parked")
    assert "invalid payload" in get_group_page(viewer, group="bare")


def test_audit_log_hides_only_bulk_actions_whose_filter_has_text(show_errors, viewer):
    show_errors(False)
    unfiltered = bulk.submit_job(get_action_context(get_queue(), "resume"), "resume", HaltFilter())

    html = viewer.get(admin_url("log")).content.decode()

    assert unfiltered.text in html
    assert SECRET not in html
