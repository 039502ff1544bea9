"""A browser at a live site; one of each for all tests."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.browser.site import Site, site_in_trouble
from tests.servers import ALL

SCALE = 1.0 if ALL else 0.1
# Debian's browser, or one of the same kind. It looks for nothing beyond the site.
PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
OPTIONS = (
    *("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
)
PATIENCE_MS = 60_000

SignIn = Callable[[str], Page]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """The shop, with its workers in trouble."""
    with site_in_trouble(tmp_path_factory.mktemp("shop"), SCALE) as site:
        yield site


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium, without a window."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    assert program, "these tests need Chromium: apt-get install chromium"
    # As root it starts only without its sandbox.
    options = [*OPTIONS, *(["--no-sandbox"] if os.getuid() == 0 else [])]
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=options)
        yield browser
        browser.close()


@pytest.fixture
def sign_in(browser: Browser, site: Site, tmp_path: Path) -> Iterator[SignIn]:
    """Open the queues as a user; what the page's policy refuses, or breaks, fails the test."""
    contexts, complaints = [], list[str]()

    def sign_in(user: str) -> Page:
        context = browser.new_context(viewport={"width": 1280, "height": 900})
        context.set_default_timeout(PATIENCE_MS)
        contexts.append(context)
        page = context.new_page()
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on(
            "console",
            lambda said: complaints.append(said.text) if "Content Security" in said.text else None,
        )
        page.goto(f"{site.url}/admin/login/?next=/admin/groupqueue/groupqueue/")
        page.get_by_label("Username").fill(user)
        page.get_by_label("Password").fill(user)
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("heading", name="Queues", exact=True).wait_for()
        return page

    yield sign_in
    for context in contexts:
        context.close()
    assert complaints == []
