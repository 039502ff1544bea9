"""Tests for the admin of a queue that has many problems at once."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from tests.browser.clipping import FIND_CLIPPED
from tests.browser.conftest import SignIn
from tests.browser.site import Site, open_site

pytestmark = pytest.mark.browser

HEIGHT = "document.documentElement.scrollHeight"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A site with 500 halted groups and ten other problems."""
    with open_site(tmp_path_factory.mktemp("incident")) as site:
        site.run("tests.browser.incident_data")
        site.serve()
        yield site


def test_dashboard_fits_one_screen(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.goto(page.url + "?queue=default")

    expect(page.locator("#nav-sidebar")).to_be_in_viewport()
    expect(page.locator("#problems li")).to_have_count(11)
    expect(page.get_by_role("link", name="Errors 765")).to_be_visible()  # 265 are dead letters.
    for selector in ("#summary", "#problems li >> nth=-1", "#tiers", "#topics tbody tr >> nth=0"):
        expect(page.locator(selector)).to_be_in_viewport(ratio=0.99)
    expect(page.locator(".graph svg").first).to_be_in_viewport(ratio=0.99)
    assert page.evaluate(HEIGHT) < 1800
    assert page.evaluate(FIND_CLIPPED) == []

    page.set_viewport_size({"width": 390, "height": 844})
    assert page.evaluate(HEIGHT) < 3000
    assert page.evaluate(FIND_CLIPPED) == []

    page.set_viewport_size({"width": 1280, "height": 900})
    page.locator("#tiers tfoot td").evaluate_all(
        "(cells, texts) => cells.forEach((cell, index) => cell.textContent = texts[index])",
        ["100,000", "2,000", "10,000", "10,000", "1,000,000", "58 min 58 s"],
    )
    assert page.evaluate(FIND_CLIPPED) == []


def test_confirmation_does_not_change_the_table(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.goto(page.url + "groups/?order=held")
    table = page.locator("#held table")
    before = table.bounding_box()

    table.get_by_role("button", name="Skip first message").first.click()

    expect(page.get_by_role("dialog").get_by_label("Reason")).to_be_in_viewport(ratio=1)
    assert table.bounding_box() == before
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_short_message_id_is_copied_in_full(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.goto(page.url + "group/?group=order-5")
    cell = page.locator("#steps .message-id").first
    message_id = cell.get_attribute("title")

    cell.get_by_role("button").click()
    page.get_by_role("searchbox", name="Task, group").press("ControlOrMeta+v")

    assert message_id is not None
    assert len(message_id) == 32
    expect(page.get_by_role("searchbox", name="Task, group")).to_have_value(message_id)
    assert cell.locator("code").evaluate("code => code.offsetWidth") < 100


def test_refresh_keeps_the_focus_and_typed_filters(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.clock.install()
    page.goto(page.url.partition("?")[0] + "errors/")
    page.get_by_label("Error contains", exact=True).fill("half a wo")
    row = page.locator("#errors tbody tr", has=page.locator("[popovertarget]")).last

    for element in (
        row.locator("a").last,
        page.locator(".pages a").nth(2),
        row.locator("[popovertarget]").first,
    ):
        element.focus()
        page.locator("#errors").evaluate("section => section.classList.add('old')")
        page.clock.fast_forward("10:00")  # The interval depends on the page's cost.
        expect(page.locator("#errors.old")).to_have_count(0)

        expect(element).to_be_focused()
        expect(page.get_by_label("Error contains", exact=True)).to_have_value("half a wo")
