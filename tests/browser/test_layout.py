"""Tests that every page fits on a phone, and on a laptop with the sidebar open."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from groupqueue.admin.pages import PAGES
from tests.browser.clipping import FIND_CLIPPED
from tests.browser.conftest import SignIn

pytestmark = pytest.mark.browser

QUERIES = {
    "dead": "queue=mail",
    "groups": "order=held",
    "outbox": "queue=mail",
    "find": "text=order-1",
    "payloads": "text=invoice",
    "group": "group=order-17",
    "edit": "group=order-17",
    "topic": "topic=orders.paid",
}
# Elements that prove that a page has content. The default is a table named after the page.
CONTENT = {
    "overview": ("#queues td", ".bar", ".graph"),
    "now": ("#topics td", "#problems li", ".bar", ".graph"),
    "groups": ("#held td",),
    "outbox": ("#rejected td", "#waiting td"),
    "workers": ("#workers .sample", "#calls"),
    "find": ("#groups-default td", "#history-default td"),
    "group": ("#steps .step-halted", "#traceback"),
    "edit": ("textarea",),
    "topic": ("#periods td", ".graph", "#errors td"),
    "message": ("#payload", "#traceback"),
    "errors": ("#errors td", "#failures td"),
    "run": ("#arguments", "#traceback-1", "#payload summary"),
    "long name": (".headline",),
}
# The width of a duration depends on how long the site has been running.
WIDEN_DURATIONS = r"""cells => cells.filter(cell => /^[\d.]+ (s|min|h|d)\b/.test(cell.textContent))
    .forEach(cell => cell.textContent = "58 min 58 s")"""
# A graph's table contains only zeros until the site's first minute has ended.
WIDEN_COUNTS = r"""cells => cells.filter(cell => /^[\d,]+$/.test(cell.textContent))
    .forEach(cell => cell.textContent = "888,888")"""
SET_OPEN = "(elements, open) => elements.forEach(element => element.open = open)"
# Set a row's values and return the boxes of their lines, in one call so that no refresh intervenes.
MEASURE_VALUES = """([row, values]) => {
    const labels = Object.keys(values);
    const find = label => document.querySelector(`${row} [data-label="${label}"] > bdi`);
    labels.forEach(label => find(label).textContent = values[label]);
    return Object.fromEntries(labels.map(label => {
        const range = document.createRange();
        range.selectNodeContents(find(label));
        return [label, [...range.getClientRects()].map(box => box.toJSON())];
    }));
}"""


@pytest.mark.extended
def test_no_page_has_clipped_content(sign_in: SignIn) -> None:
    page, clipped = sign_in("root"), {}
    base = page.url.partition("?")[0]
    urls = {name: f"{base}{name}/?{QUERIES.get(name, '')}" for name in PAGES}
    page.goto(urls["dead"])
    urls["message"] = page.locator("a[href*='/message/']").first.evaluate("link => link.href")
    page.goto(f"{base}dead/?topic=tests.browser.shop.tasks.send_welcome")
    urls["run"] = page.locator("#dead tbody th a").evaluate("link => link.href")
    del urls["letter"]  # The same page.
    urls["long name"] = f"{base}group/?group={'W' * 100}"

    for name, url in urls.items():
        response = page.goto(url)
        assert response is not None
        assert response.ok, url
        for selector in CONTENT.get(name, (f"#{name} td",)):
            expect(page.locator(selector).first).to_be_visible()
        expect(page.locator("#nav-sidebar")).to_be_in_viewport()
        page.locator("td.number > :is(a, bdi)").evaluate_all(WIDEN_DURATIONS)
        page.locator(".graph-data td.number > bdi").evaluate_all(WIDEN_COUNTS)
        for width in (390, 1280):
            page.set_viewport_size({"width": width, "height": 844})
            for is_open in (False, True):
                page.locator("#content-main details").evaluate_all(SET_OPEN, is_open)
                if elements := page.evaluate(FIND_CLIPPED):
                    clipped[name, width, is_open] = elements

    assert clipped == {}


def test_phone_navigation_is_collapsed(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.set_viewport_size({"width": 390, "height": 844})
    page.goto(page.url.partition("?")[0] + "now/")
    menu = page.locator(".page-menu")
    content = page.locator("#groupqueue-live").bounding_box()
    assert content is not None
    assert content["y"] < 844 * 0.4

    menu.locator("summary").click()
    menu.get_by_role("link", name="Errors").click()

    expect(menu.locator("summary")).to_contain_text("Errors")
    expect(page.get_by_role("navigation", name="Pages")).to_have_count(0)


def test_worker_ids_wrap_only_if_they_are_long(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.set_viewport_size({"width": 1400, "height": 844})
    page.goto(page.url.partition("?")[0] + "groups/?order=leased")
    row = "#leased tbody tr"
    values = {"Worker": "3f9c2a7be41d:812:9f3a61c2", "Last error": "The bank timed out. " * 4}

    lines = page.evaluate(MEASURE_VALUES, [row, values])
    assert len(lines["Worker"]) == 1

    values["Worker"] = "shop-payments-worker-7c9f8d6b5-x2x4q:17:9f3a61c2"
    for width in (375, 768, 1024, 1280, 1400):
        page.set_viewport_size({"width": width, "height": 844})
        page.evaluate(MEASURE_VALUES, [row, values])
        assert page.evaluate(FIND_CLIPPED) == [], width


def test_median_and_p95_do_not_touch(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.set_viewport_size({"width": 1400, "height": 844})
    page.goto(page.url.partition("?")[0] + "now/")
    row = "#topics tbody tr"

    lines = page.evaluate(MEASURE_VALUES, [row, {"Median": "212 ms", "p95": "480 ms"}])

    [median], [p95] = lines["Median"], lines["p95"]
    assert p95["left"] - median["right"] >= 10
