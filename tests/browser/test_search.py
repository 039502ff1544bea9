"""Tests for the search box."""

from __future__ import annotations

import pytest
from playwright.sync_api import Page, expect

from tests.browser.clipping import FIND_CLIPPED
from tests.browser.conftest import SignIn

pytestmark = pytest.mark.browser


def search(page: Page, text: str) -> None:
    box = page.get_by_role("searchbox", name="Task, group")
    box.fill(text)
    box.press("Enter")


def test_argument_leads_to_a_dead_letter(sign_in: SignIn) -> None:
    page = sign_in("root")

    search(page, "ada")

    letter = page.locator("#payloads-default tbody tr", has_text="send_welcome(0")
    expect(letter).to_contain_text("dead-lettered")
    expect(page.locator("#not-searched")).to_contain_text("HISTORY setting is off")
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate(FIND_CLIPPED) == []
    letter.get_by_role("link").first.click()
    expect(page.get_by_text("the mailbox is full").first).to_be_visible()


def test_viewer_is_told_that_arguments_were_not_searched(sign_in: SignIn) -> None:
    page = sign_in("support")

    search(page, "ada")

    expect(page.locator("#not-searched")).to_contain_text("you don't have permission")
    expect(page.get_by_text("send_welcome")).to_have_count(0)
