"""Test telling two bugs apart on the Errors page, and redriving one of them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import SignIn
from tests.browser.site import Site, open_site

pytestmark = pytest.mark.browser


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A site where 19 tasks fail in one line of code, and one task in the next."""
    with open_site(tmp_path_factory.mktemp("errors")) as site:
        site.is_shared = False
        site.run("tests.browser.errors_data")
        site.start("run_group_workers")
        site.serve()
        yield site


@pytest.mark.extended
def test_one_of_two_bugs_is_redriven(sign_in: SignIn) -> None:
    page = sign_in("root")
    errors_url = page.url + "errors/?queue=default"
    page.goto(errors_url)
    rows = page.locator("#failures tbody tr")
    common, rare = rows.filter(has_text="'vat_number'"), rows.filter(has_text="'crm_id'")
    expect(common.get_by_role("button", name="Redrive 19")).to_be_visible()
    expect(rare).to_contain_text("KeyError at shop/billing.py:")
    first_seen = rare.locator("[data-label='First seen']").get_attribute("title")
    assert first_seen

    rare.get_by_role("button", name="Redrive 1", exact=True).click()
    rare.locator(":popover-open [type=submit]").click()
    expect(page.locator("#jobs")).to_contain_text("done")
    page.goto(errors_url)

    expect(rare.locator("[data-label='Last seen']")).not_to_have_attribute("title", first_seen)
    expect(rare.locator("[data-label='First seen']")).to_have_attribute("title", first_seen)

    common.get_by_role("link", name="19", exact=True).click()
    page.get_by_role("button", name="Filter").click()

    expect(page.get_by_text("Showing only this error: KeyError at")).to_be_visible()
    expect(page.locator("#dead tbody [data-label=Redriven]")).to_have_text(["0"] * 19)
