"""Tests for acting on a single run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.browser.clipping import FIND_CLIPPED
from tests.browser.conftest import SignIn
from tests.browser.site import Site, open_site

pytestmark = pytest.mark.browser


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """A site with a task that hangs and a delayed task."""
    with open_site(tmp_path) as site:
        site.is_shared = False
        site.run("tests.browser.run_data")
        site.start("run_group_workers", "--concurrency", "2")
        site.serve()
        yield site


def test_hung_task_is_cancelled_and_released(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.goto(page.url + "group/?queue=default&group=export:7")
    page.locator("#steps").get_by_role("link", name="export_orders(7)").click()
    expect(page.get_by_text("The task is running.")).to_be_visible()

    page.get_by_role("button", name="Cancel message").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Reason").fill("The warehouse is down")
    dialog.get_by_role("button", name="Cancel message").click()

    expect(page.get_by_text("The task was asked to stop")).to_be_visible()
    expect(page.get_by_text("ends it in about")).to_be_visible()
    expect(page.locator("#attempts")).to_contain_text("running")
    expect(page.locator("#log")).to_contain_text("The warehouse is down")
    assert page.evaluate(FIND_CLIPPED) == []

    page.get_by_role("button", name="Release lease").click()
    dialog.get_by_role("button", name="Release the lease").click()

    expect(page.get_by_text("The task was cancelled.")).to_be_visible()
    expect(page.locator("#log tbody tr")).to_have_count(2)


def test_delayed_task_runs_now(sign_in: SignIn) -> None:
    page = sign_in("root")
    page.goto(page.url + "scheduled/?queue=default")
    assert page.evaluate(FIND_CLIPPED) == []
    page.get_by_role("link", name="send_welcome(1").click()

    page.get_by_text("Run now").click()

    expect(page.get_by_text("The task succeeded.")).to_be_visible()
    expect(page.locator("#log")).to_contain_text("Due: now.")
