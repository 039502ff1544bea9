"""Fixtures for the browser and the live test site."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from support.servers import ALL
from tests.browser.site import Site, running_site

SCALE = 1.0 if ALL else 0.1
# Use the system's Chromium, with background networking disabled.
PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
OPTIONS = (
    *("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
)
TIMEOUT_MS = 60_000

SignIn = Callable[[str], Page]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """The running shop site, with halted groups and dead letters."""
    with running_site(tmp_path_factory.mktemp("shop"), SCALE) as site:
        yield site


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """A headless Chromium browser."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    assert program, "these tests need Chromium: apt-get install chromium"
    # Chromium's sandbox doesn't work as root.
    options = [*OPTIONS, *(["--no-sandbox"] if os.getuid() == 0 else [])]
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=options)
        yield browser
        browser.close()


@pytest.fixture
def sign_in(browser: Browser, site: Site, tmp_path: Path) -> Iterator[SignIn]:
    """Return a function that logs a user in. A JavaScript error or CSP violation fails the test."""
    contexts, errors = [], list[str]()

    def sign_in(user: str) -> Page:
        context = browser.new_context(viewport={"width": 1280, "height": 900})
        context.set_default_timeout(TIMEOUT_MS)
        contexts.append(context)
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on(
            "console",
            lambda message: (
                errors.append(message.text) if "Content Security" in message.text else None
            ),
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
    assert errors == []
