"""Tests for the pages under other admin themes, and in a right-to-left language."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from support.servers import ALL
from tests.browser.conftest import SignIn
from tests.browser.site import Site, open_site

pytestmark = pytest.mark.browser

# Grappelli restyles the most, so it is the theme that every change is tested with.
THEMES = ("grappelli", "jazzmin", "unfold") if ALL else ("grappelli",)
CHARGE = "tests.browser.shop.orders.charge"
PAGES = {"Group order-17": "group/?group=order-17", f"Task {CHARGE}": f"topic/?topic={CHARGE}"}
CHOICES = {"Cancel waiting messages": ["Pause and cancel", "Cancel without pausing"]}
# Return the labels of the buttons that are cut off, or that another element partly covers.
FIND_OBSTRUCTED = """buttons => buttons.filter(button => {
    button.scrollIntoView({block: "center", behavior: "instant"});
    const box = button.getBoundingClientRect();
    const hits = [0.1, 0.5, 0.9].map(
        share => document.elementFromPoint(box.left + share * box.width, box.top + box.height / 2)
    );
    return hits.some(hit => hit !== button) || button.scrollWidth > button.clientWidth + 1;
}).map(button => button.textContent)"""
GET_COLOR = "element => getComputedStyle(element).color"
GET_BACKGROUND = "element => getComputedStyle(element).backgroundColor"
# Return whether the first character of an element's text is drawn to the left of its last.
IS_LEFT_TO_RIGHT = """element => {
    const text = document.createTreeWalker(element, NodeFilter.SHOW_TEXT).nextNode();
    const [first, last] = [0, text.data.split("\\n")[0].length - 1].map(offset => {
        const range = new Range();
        range.setStart(text, offset);
        range.setEnd(text, offset + 1);
        return range.getBoundingClientRect().left;
    });
    return first < last;
}"""


@pytest.fixture(scope="module")
def order_data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the data of a halted order."""
    with open_site(tmp_path_factory.mktemp("orders")) as site:
        site.run("tests.browser.order_data")
    return site.directory


@pytest.fixture
def site(
    request: pytest.FixtureRequest,
    order_data: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Site]:
    """A site without workers. The parameter is a variable for tests/browser/settings.py."""
    monkeypatch.setenv(*request.param.split("="))
    with open_site(shutil.copytree(order_data, tmp_path / "shop")) as site:
        site.is_shared = False
        site.serve()
        yield site


def open_page(page: Page, site: Site, path: str) -> None:
    page.goto(f"{site.url}/admin/groupqueue/groupqueue/{path}")
    page.locator("#groupqueue-toggle").click()  # A refresh would replace the elements.


def assert_unobstructed(container: Locator) -> None:
    buttons = container.locator("button:visible, .link-button")
    assert buttons.count() >= 2
    assert buttons.evaluate_all(FIND_OBSTRUCTED) == []


@pytest.mark.parametrize("site", [f"SHOP_THEME={theme}" for theme in THEMES], indirect=True)
def test_theme_shows_the_heading_and_each_button_gets_its_click(
    site: Site, sign_in: SignIn
) -> None:
    page = sign_in("root")

    for title, path in PAGES.items():
        open_page(page, site, path)
        heading = page.get_by_role("heading", name=title, level=1)
        expect(heading).to_be_in_viewport()
        assert page.get_by_role("link", name="Runs", exact=True).evaluate(GET_COLOR) != (
            page.locator("#groupqueue-live").evaluate(GET_COLOR)
        )
        assert_unobstructed(page.locator("#content-main"))
        for opener in page.locator(".controls > [popovertarget]").all():
            opener.click()
            dialog = page.locator(":popover-open")
            label = opener.inner_text()
            expect(dialog.locator("[type=submit]")).to_have_text(CHOICES.get(label, [label]))
            assert_unobstructed(dialog)
            dialog.get_by_role("button", name="Close").click()

    open_page(page, site, PAGES["Group order-17"])
    page.get_by_role("button", name="Retry now").dblclick()
    # The banner, and one entry in the audit log.
    expect(page.get_by_text("Queued group order-17 for a retry.")).to_have_count(2)


@pytest.mark.parametrize("site", ["SHOP_THEME=unfold"], indirect=True)
def test_order_fits_on_a_laptop_and_dialogs_follow_the_dark_mode(
    site: Site, sign_in: SignIn
) -> None:
    page = sign_in("root")
    page.set_viewport_size({"width": 1366, "height": 650})  # 768 less the browser's toolbars.
    page.emulate_media(color_scheme="dark")

    open_page(page, site, PAGES["Group order-17"])

    expect(page.locator("#steps")).to_be_in_viewport(ratio=1)
    expect(page.locator("#content-main .primary")).to_have_text(["Retry now"])
    page.get_by_role("button", name="Set rate").click()
    background = page.locator("body").evaluate(GET_BACKGROUND)
    for selector in (":popover-open", ":popover-open [name=rate]", ".search [name=text]"):
        assert page.locator(selector).evaluate(GET_BACKGROUND) == background, selector


@pytest.mark.parametrize("site", ["SHOP_LANGUAGE=ar"], indirect=True)
def test_untranslated_text_keeps_its_order_in_a_right_to_left_language(
    site: Site, sign_in: SignIn
) -> None:
    page = sign_in("root")

    open_page(page, site, PAGES["Group order-17"])
    assert page.locator("html").get_attribute("dir") == "rtl"
    page.locator("#traceback summary").click()
    for selector in ("#traceback pre", "#steps .note"):
        assert page.locator(selector).evaluate(IS_LEFT_TO_RIGHT), selector

    open_page(page, site, PAGES[f"Task {CHARGE}"])
    for selector in ("#periods td:last-child > bdi", "#errors td.number > a"):
        cell = page.locator(selector).first
        cell.evaluate("cell => cell.textContent = '16 min 48 s'")
        assert cell.evaluate(IS_LEFT_TO_RIGHT), selector
