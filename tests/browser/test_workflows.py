"""Can an operator do at night, in the browser alone, what the night asks for?"""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import SCALE, SignIn
from tests.browser.site import Site

pytestmark = pytest.mark.browser

JOB_MS = 60_000
DEAD = int(500 * SCALE)


@pytest.fixture
def root(sign_in: SignIn) -> Page:
    """The overview, as a superuser sees it."""
    return sign_in("root")


def search(page: Page, text: str) -> None:
    """Look for a group or a message."""
    page.get_by_label("Group or message").fill(text)
    page.keyboard.press("Enter")


def test_a_stuck_order_is_found_explained_and_moved_on(root: Page, site: Site) -> None:
    search(root, "order-of-smith")
    root.get_by_role("link", name="order-of-Smith", exact=True).click()

    expect(root.get_by_role("alert").first).to_contain_text("its head was given up")
    expect(root.get_by_text("Last error: ValueError: order of-Smith has no VAT")).to_be_visible()
    expect(root.locator("#payload")).to_contain_text('"vat": "1"')
    expect(root.locator("#traceback")).to_contain_text("in invoice")
    root.get_by_role("button", name="Try the head of group order-of-Smith now").click()
    expect(root.get_by_text("It failed again, and its group is halted")).to_be_visible()

    site.mend("Smith")
    root.get_by_role("button", name="Try the head of group order-of-Smith now").click()
    expect(root.get_by_text("The message was handled.")).to_be_visible()
    expect(root.locator("#log")).to_contain_text("retry")
    assert "group=order-of-Smith" in root.url  # an address to send around


def test_the_backlog_alarm_is_understood(root: Page) -> None:
    root.get_by_role("link", name="default", exact=True).first.click()

    expect(root.locator("#summary")).to_contain_text("Empty in")
    expect(root.locator("#tiers")).to_contain_text("Longest wait", ignore_case=True)
    stock = root.locator("#topics").get_by_role("row", name=re.compile("^stock.sync"))
    stock.get_by_role("link").click()  # what runs the longest
    expect(root.get_by_role("heading", name="Group partner-7")).to_be_visible()


def test_thousands_of_halted_groups_are_resumed_once_one_has_gone_well(
    root: Page, site: Site
) -> None:
    root.locator('#queues a[href*="/errors/"]').first.click()
    row = root.locator("#errors").get_by_role("row", name=re.compile("order # has no VAT rate"))
    site.mend("invoice")
    row.get_by_role("button", name="Try group").click()
    expect(root.get_by_text("The message was handled.")).to_be_visible()

    root.get_by_role("link", name="Errors").click()
    row.locator("summary").click()
    row.get_by_label("Reason").fill("the rate is there")
    row.get_by_role("button", name=re.compile("^Resume all")).click()

    job = root.locator("#jobs").get_by_role("row", name=re.compile("Resume halted groups"))
    expect(job).to_contain_text("done", timeout=JOB_MS)
    root.get_by_role("link", name="Log").click()
    expect(root.locator("#log")).to_contain_text("the rate is there")


def test_dead_letters_are_read_redriven_and_thrown_away(root: Page, site: Site) -> None:
    row = root.get_by_role("row", name=re.compile("^mail"))
    row.get_by_role("link", name=str(DEAD), exact=True).click()
    root.get_by_label("Part of the error").fill("CUSTOMER-7@")
    root.get_by_role("button", name="Filter").click()
    expect(root.get_by_text("Dead letters that match: 1.")).to_be_visible()
    root.locator("#dead tbody th a").click()
    expect(root.locator("#payload")).to_contain_text("customer-7@example.com")
    root.go_back()

    site.mend("mail")
    root.locator("summary", has_text="Put back: 1").click()
    root.get_by_role("button", name=re.compile("^Put all matching")).click()
    job = root.locator("#jobs").get_by_role("row", name=re.compile("Put dead letters back"))
    expect(job).to_contain_text("done", timeout=JOB_MS)

    root.get_by_role("link", name="Dead letters").click()
    root.locator("summary", has_text="Throw away").click()
    root.get_by_role("button", name=re.compile("^Throw all matching")).click()
    job = root.locator("#jobs").get_by_role("row", name=re.compile("Throw dead letters away"))
    expect(job).to_contain_text("done", timeout=JOB_MS)
    root.get_by_role("link", name="Dead letters").click()
    expect(root.get_by_text("No dead letter matches.")).to_be_visible()


def test_a_noisy_tenant_is_slowed_down_and_stopped(root: Page) -> None:
    search(root, "shelf-12")
    root.get_by_role("link", name="shelf-12", exact=True).click()

    root.locator("summary", has_text="Rate").click()
    root.get_by_label("Rate", exact=True).fill("1/h")
    root.get_by_role("button", name=re.compile("^Set how often")).click()
    expect(root.locator("#facts")).to_contain_text("1/h")
    root.locator("summary", has_text="Pause").click()
    root.get_by_label("Reason").fill("asked the customer")
    root.get_by_role("button", name="Pause group shelf-12").click()

    expect(root.locator("#facts")).to_contain_text("asked the customer (by root)")


def test_a_page_left_open_says_how_fresh_it_is(root: Page) -> None:
    def after_a_while_says(text: str) -> None:
        root.clock.run_for(5000)
        root.locator("#groupqueue-note", has_text=text).wait_for()

    root.clock.install()
    root.reload()

    root.route("**/*part=live*", lambda route: route.fulfill(status=503))
    after_a_while_says("Redis does not answer.")
    root.unroute_all()
    after_a_while_says("Refreshed every 5 s.")
    root.locator("summary", has_text="The same as numbers").first.click()
    after_a_while_says("Not refreshed while")


def test_a_support_agent_looks_and_changes_nothing(sign_in: SignIn) -> None:
    support = sign_in("support")
    search(support, "partner-7")
    support.get_by_role("link", name="partner-7", exact=True).click()

    expect(support.locator("#payload")).to_contain_text("hidden")
    assert support.locator("#groupqueue-live form[method=post]").count() == 0
