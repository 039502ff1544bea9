"""Accessibility tests for the light and dark themes."""

from __future__ import annotations

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page

from tests.browser.conftest import SignIn

pytestmark = pytest.mark.browser

PAGES = (
    "overview",
    "now",
    "runs",
    "errors",
    "groups",
    "dead",
    "scheduled",
    "workers",
    "jobs",
    "log",
)
# The themes differ only in their colours.
COLOR_RULES = ["color-contrast", "link-in-text-block"]
# axe only runs its experimental rules on request.
EXTRA_RULES = {"label-content-name-mismatch": {"enabled": True}}
RUN_AXE = """async options => {
    document.getAnimations().forEach(animation => animation.finish());  // Links fade to a theme.
    return (await axe.run("#content-main", {...options, resultTypes: ["violations"]})).violations;
}"""


def get_violations(page: Page, *, is_dark_too: bool = True) -> list[str]:
    """Return the serious axe-core violations in the page's main content."""
    page.evaluate(Axe().axe_script)
    violations = page.evaluate(RUN_AXE, {"rules": EXTRA_RULES})
    if is_dark_too:
        page.emulate_media(color_scheme="dark")
        violations += page.evaluate(RUN_AXE, {"runOnly": COLOR_RULES})
        page.emulate_media(color_scheme="light")
    return [
        f"{page.url}: {violation['help']}: {node['html']}"
        for violation in violations
        if violation["impact"] in ("serious", "critical")
        for node in violation["nodes"][:3]
    ]


def test_no_serious_axe_violations(sign_in: SignIn) -> None:
    page, violations = sign_in("root"), list[str]()
    base = page.url.partition("?")[0]

    for name in PAGES:
        page.goto(f"{base}{name}/?queue=default")
        violations += get_violations(page, is_dark_too=name in ("now", "errors"))
    page.goto(f"{base}group/?queue=default&group=order-17")
    violations += get_violations(page)
    for name in ("message", "topic"):
        page.locator(f"a[href*='/{name}/']").first.click()
        page.wait_for_url(f"**/{name}/*")
        violations += get_violations(page)

    assert violations == []
