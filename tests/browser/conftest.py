"""Fixtures for the browser and the live test site."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, Request, expect, sync_playwright

from support.servers import ALL
from tests.browser.site import Site, create_shop, running_shop

SCALE = 1.0 if ALL else 0.1
# Use the system's Chromium, with background networking and name lookups disabled.
PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
OPTIONS = (
    *("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
TIMEOUT_MS = 60_000

SignIn = Callable[[str], Page]


@pytest.fixture(scope="session")
def shop_data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the shop's data, of which each site gets a copy."""
    directory = tmp_path_factory.mktemp("data")
    create_shop(directory, SCALE)
    return directory


@pytest.fixture(scope="session")
def shared_site(shop_data: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A running shop for the tests that only read."""
    directory = shutil.copytree(shop_data, tmp_path_factory.mktemp("shared") / "shop")
    with running_shop(directory, SCALE) as site:
        yield site


@pytest.fixture
def own_site(shop_data: Path, tmp_path: Path) -> Iterator[Site]:
    """A running shop whose data the test may change."""
    with running_shop(shutil.copytree(shop_data, tmp_path / "shop"), SCALE) as site:
        site.is_shared = False
        yield site


@pytest.fixture
def site(request: pytest.FixtureRequest) -> Site:
    """The test's own site if it requests `own_site`, and otherwise the shared one."""
    return request.getfixturevalue(
        "own_site" if "own_site" in request.fixturenames else "shared_site"
    )


@pytest.fixture(scope="session")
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
def sign_in(browser: Browser, site: Site) -> Iterator[SignIn]:
    """Return a function that logs a user in. A JavaScript error or CSP violation fails the test."""
    contexts, errors = [], list[str]()

    def reject_change(request: Request) -> None:
        if request.method == "POST":
            errors.append(f"a test that posts to {request.url} needs `own_site`")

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
        if site.is_shared:
            page.on("request", reject_change)
        # Django's login page isn't under test, so don't render it.
        login = f"{site.url}/admin/login/"
        context.request.get(login)
        [token] = [cookie["value"] for cookie in context.cookies() if cookie["name"] == "csrftoken"]
        form = {"username": user, "password": user, "csrfmiddlewaretoken": token}
        context.request.post(login, form=form, max_redirects=0)
        page.goto(f"{site.url}/admin/groupqueue/groupqueue/")
        page.get_by_role("heading", name="Queues", exact=True).wait_for()
        return page

    yield sign_in
    for context in contexts:
        context.close()
    assert errors == []
