"""Tests for how often an open page refreshes itself."""

from __future__ import annotations

import datetime

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import SignIn

pytestmark = pytest.mark.browser

SLOWED = '<span id="groupqueue-interval" data-seconds="40" hidden>Every 40 s.</span>'
USUAL = '<span id="groupqueue-interval" data-seconds="5" hidden>Every 5 s.</span>'
# Counting in the page shows a request as soon as its timer has fired.
COUNT_REQUESTS = """
window.requests = 0;
const original = window.fetch;
window.fetch = (...args) => (window.requests++, original(...args));
"""


@pytest.fixture
def page(sign_in: SignIn) -> Page:
    """A page with a stopped clock, whose last refresh was costly."""
    page = sign_in("root")
    page.clock.install()
    page.goto(page.url + "periodic/")
    respond(page, SLOWED)
    page.clock.pause_at(datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1))
    expect(page.locator("#groupqueue-status")).to_have_text("Every 40 s.")
    page.evaluate(f"() => {{ {COUNT_REQUESTS} }}")
    return page


def respond(page: Page, html: str, status: int = 200) -> None:
    page.route("**/*part=live*", lambda route: route.fulfill(status=status, body=html))


def count_requests_after(page: Page, seconds: int) -> int:
    page.clock.run_for(seconds * 1000)
    return int(page.evaluate("window.requests"))


def set_hidden(page: Page, *, is_hidden: bool) -> None:
    page.evaluate(
        """value => {
            Object.defineProperty(document, "hidden", { value, configurable: true });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        is_hidden,
    )


def test_interval_follows_each_response(page: Page) -> None:
    respond(page, USUAL)

    assert count_requests_after(page, 39) == 0
    assert count_requests_after(page, 1) == 1
    expect(page.locator("#groupqueue-status")).to_have_text("Every 5 s.")
    assert count_requests_after(page, 5) == 2


def test_error_keeps_the_longer_interval(page: Page) -> None:
    respond(page, USUAL, status=503)

    assert count_requests_after(page, 40) == 1
    expect(page.locator("#groupqueue-status")).to_contain_text("Redis is not responding.")
    assert count_requests_after(page, 39) == 1
    assert count_requests_after(page, 1) == 2


def test_tab_that_becomes_visible_only_refreshes_when_due(page: Page) -> None:
    set_hidden(page, is_hidden=True)
    assert count_requests_after(page, 10) == 0
    set_hidden(page, is_hidden=False)
    assert count_requests_after(page, 29) == 0

    set_hidden(page, is_hidden=True)
    assert count_requests_after(page, 100) == 0
    set_hidden(page, is_hidden=False)
    assert count_requests_after(page, 1) == 1
