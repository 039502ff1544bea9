"""End-to-end tests of common on-call tasks."""

from __future__ import annotations

import re

import pytest
import redis
from playwright.sync_api import Page, expect

from tests.browser.conftest import SCALE, SignIn
from tests.browser.site import Site

pytestmark = pytest.mark.browser

# On the large site, the resumed groups take a minute, because they share three threads with a
# backlog. A job that old checks its messages only every 30 seconds.
JOB_TIMEOUT_MS = 200_000
DEAD_LETTER_COUNT = int(500 * SCALE)


@pytest.fixture
def root(sign_in: SignIn) -> Page:
    """The overview page, logged in as a superuser."""
    return sign_in("root")


def search(page: Page, text: str) -> None:
    """Submit the search form."""
    page.get_by_label("Task, group").fill(text)
    page.keyboard.press("Enter")


def open_dialog(page: Page, label: str) -> None:
    """Click the button that opens a confirmation dialog."""
    page.locator(".controls > [popovertarget]", has_text=label).click()


def test_find_and_retry_halted_group(root: Page, own_site: Site) -> None:
    search(root, "order-of-smith")
    root.get_by_role("link", name="order-of-Smith", exact=True).click()

    expect(root.get_by_role("alert").first).to_contain_text("failed, so this group is halted")
    expect(root.locator(".step-halted")).to_contain_text("no attempts left")
    expect(root.locator(".step-error")).to_contain_text("ValueError: order of-Smith has no VAT")
    expect(root.locator("#payload")).to_contain_text('"vat": "1"')
    expect(root.locator("#traceback")).to_contain_text("in invoice")
    root.get_by_role("button", name="Retry group order-of-Smith now").click()
    root.wait_for_url("**/group/*follow=1")
    expect(root.get_by_text("failed, so this group is halted")).to_be_visible()

    own_site.fix("Smith")
    root.get_by_role("button", name="Retry group order-of-Smith now").click()
    expect(root.get_by_text("No steps are waiting")).to_be_visible()
    assert "group=order-of-Smith" in root.url  # The URL can be shared.
    expect(root.locator("#log")).to_contain_text("retry")


def test_find_a_failed_run_and_redrive_it(root: Page, own_site: Site) -> None:
    root.get_by_role("link", name="default", exact=True).first.click()
    root.get_by_role("link", name="Runs", exact=True).click()
    root.get_by_label("Arguments contain").fill("ada@example.com")
    root.get_by_role("button", name="Search runs").click()
    root.wait_for_url("**/runs/*arguments=ada*")
    expect(root.locator("#runs tbody tr")).to_have_count(1)
    root.get_by_role("link", name='send_welcome(0, to="ada@example.com")').click()
    expect(root.get_by_text("Last error: RuntimeError: the mailbox is full")).to_be_visible()

    own_site.fix("welcome")
    open_dialog(root, "Redrive")
    root.locator(":popover-open [type=submit]").click()

    expect(root.locator("#result")).to_contain_text("sent to ada@example.com")
    root.get_by_role("link", name="Audit log", exact=True).click()
    expect(root.locator("#log")).to_contain_text("redrive")


@pytest.mark.extended
def test_failed_tasks_and_a_full_server_are_found_from_the_dashboard(
    root: Page, own_site: Site
) -> None:
    root.get_by_role("link", name="default", exact=True).first.click()
    expect(root.locator("#summary")).to_contain_text("Memory (no limit)")
    own_site.fix("welcome")

    root.get_by_role("link", name="Errors").click()
    row = root.locator("#failures").get_by_role("row", name=re.compile("send_welcome"))
    expect(row).to_contain_text("RuntimeError: the mailbox is full")
    row.get_by_role("button", name="Redrive 1").click()
    row.locator(":popover-open [type=submit]").click()

    job = root.locator("#jobs").get_by_role("row", name=re.compile("send_welcome"))
    expect(job.locator("[data-label=Succeeded]")).to_have_text("1", timeout=JOB_TIMEOUT_MS)

    with redis.Redis.from_url(own_site.redis_url) as client:
        client.setrange("ballast", 80 * 2**20, "x")
        client.config_set("maxmemory", int(client.info("memory")["used_memory"] / 0.9))
    root.get_by_role("link", name="Dashboard").click()

    expect(root.locator("#summary")).to_contain_text("Memory (of")
    expect(root.locator("#problems")).to_contain_text("maxmemory")


def test_viewer_finds_a_run_without_its_arguments(sign_in: SignIn) -> None:
    page = sign_in("support")
    page.goto(page.url.partition("?")[0] + "runs/?queue=default&outcome=dead")
    expect(page.get_by_label("Arguments contain")).to_have_count(0)
    assert "ada@" not in page.content()

    page.get_by_role("link", name="send_welcome(…)").click()

    expect(page.locator("#payload")).to_contain_text("hidden")
    assert "ada@" not in page.content()
    assert "Run again" not in page.content()


def test_investigate_backlog(root: Page) -> None:
    root.get_by_role("link", name="default", exact=True).first.click()

    expect(root.locator("#summary")).to_contain_text("Time to drain")
    expect(root.locator("#tiers")).to_contain_text("Wait for a worker", ignore_case=True)
    stock = root.locator("#topics").get_by_role("row", name=re.compile("^stock.sync"))
    stock.get_by_role("link").last.click()  # The longest running delivery.
    expect(root.get_by_role("heading", name="Group partner-7")).to_be_visible()


@pytest.mark.extended
def test_operator_can_retry_one_group_and_then_resume_all_groups(
    root: Page, own_site: Site
) -> None:
    root.locator('#queues a[href*="/errors/"]').first.click()
    row = root.locator("#errors").get_by_role("row", name=re.compile("has no VAT rate"))
    own_site.fix("invoice")
    row.get_by_role("button", name="Retry group").click()
    expect(root.get_by_text("The last step, orders.paid, succeeded.")).to_be_visible()

    root.get_by_role("link", name="Errors").click()
    row.locator("[popovertarget]").first.click()
    row.get_by_label("Reason").fill("VAT rate added")
    row.get_by_role("dialog").get_by_role("button", name="Resume all").click()

    job = root.locator("#jobs").get_by_role("row", name=re.compile("Resume halted .*orders.paid"))
    expect(job).to_contain_text("done", timeout=JOB_TIMEOUT_MS)
    root.get_by_role("link", name="Audit log").click()
    expect(root.locator("#log")).to_contain_text("VAT rate added")


def test_dead_letters_can_be_inspected_redriven_and_deleted(root: Page, own_site: Site) -> None:
    row = root.get_by_role("row", name=re.compile("^mail"))
    row.get_by_role("link", name=str(DEAD_LETTER_COUNT), exact=True).click()
    root.get_by_label("Error contains").fill("CUSTOMER-7@")
    root.get_by_role("button", name="Filter").click()
    expect(root.get_by_text("Matching dead letters: 1.")).to_be_visible()
    root.locator("#dead tbody th a").first.click()
    expect(root.locator("#payload")).to_contain_text("customer-7@example.com")
    root.go_back()

    own_site.fix("mail")
    open_dialog(root, "Redrive 1")
    root.get_by_role("button", name="Redrive all matching").click()
    job = root.locator("#jobs").get_by_role("row", name=re.compile("Redrive dead letters"))
    expect(job).to_contain_text("done", timeout=JOB_TIMEOUT_MS)

    root.get_by_role("link", name="Dead letters").click()
    root.get_by_label("Select all").check()
    expect(root.locator("#dead tbody :checked")).to_have_count(25)
    root.get_by_label("Select all").uncheck()
    for index in range(2):
        root.locator("#dead tbody").get_by_role("checkbox").nth(index).check()
    root.get_by_role("button", name="Delete selected").click()
    expect(root.locator("#dead tbody tr")).to_have_count(2)
    root.get_by_role("link", name="Back to the list").click()
    open_dialog(root, "Delete")
    root.get_by_role("button", name="Delete all matching").click()
    job = root.locator("#jobs").get_by_role("row", name=re.compile("Delete dead letters"))
    expect(job).to_contain_text("done", timeout=JOB_TIMEOUT_MS)
    root.get_by_role("link", name="Dead letters").click()
    expect(root.get_by_text("No matching dead letters.")).to_be_visible()


@pytest.mark.usefixtures("own_site")
@pytest.mark.extended
def test_operator_can_rate_limit_and_pause_a_group(root: Page) -> None:
    search(root, "shelf-12")
    root.get_by_role("link", name="shelf-12", exact=True).first.click()

    open_dialog(root, "Rate")
    root.get_by_label("Rate", exact=True).fill("1/h")
    root.get_by_role("button", name="Set the rate limit").click()
    expect(root.locator("#details")).to_contain_text("1/h")
    open_dialog(root, "Pause")
    root.get_by_role("dialog").get_by_label("Reason").fill("asked the customer")
    root.get_by_role("button", name="Pause group shelf-12").click()

    expect(root.locator("#details")).to_contain_text("asked the customer (by root)")


def test_status_line_shows_whether_auto_refresh_is_working(root: Page) -> None:
    def expect_status_after_refresh(text: str) -> None:
        root.clock.fast_forward("10:00")  # The interval depends on the page's cost.
        root.locator("#groupqueue-status", has_text=text).wait_for()

    root.clock.install()
    root.reload()

    root.route("**/*part=live*", lambda route: route.fulfill(status=503))
    expect_status_after_refresh("Redis is not responding.")
    root.unroute_all()
    expect_status_after_refresh("Refreshing every")
    root.locator("summary", has_text="Data table").first.click()
    expect_status_after_refresh("Not refreshing while")


@pytest.mark.usefixtures("own_site")
@pytest.mark.extended
def test_operator_can_pause_and_resume_a_topic(root: Page) -> None:
    root.get_by_role("link", name="default", exact=True).first.click()
    root.locator("#topics").get_by_role("link", name="stock.sync").click()

    open_dialog(root, "Pause topic")
    root.get_by_role("dialog").get_by_label("Reason").fill("partner is down")
    root.get_by_role("button", name="Pause topic stock.sync").click()
    expect(root.get_by_text(re.compile("paused by root .*partner is down"))).to_be_visible()
    root.get_by_role("button", name="Resume topic stock.sync").click()

    expect(root.get_by_text("Resumed stock.sync.")).to_be_visible()


def test_support_user_is_read_only(sign_in: SignIn) -> None:
    support = sign_in("support")
    search(support, "partner-7")
    support.get_by_role("link", name="partner-7", exact=True).click()

    expect(support.locator(".step-call")).to_have_text(["stock.sync"] * 2)  # Without payloads.
    assert support.locator("#groupqueue-live form[method=post]").count() == 0
