"""Follow the README and the tutorial, with SQLite and with PostgreSQL."""

from __future__ import annotations

import html
import re
import subprocess
import urllib.request

import pytest

from support.servers import free_port
from tests.docs import tutorial
from tests.markdown import README, blocks, section
from tests.windows.site import TIMEOUT_SECONDS, TUTORIAL, Site, get_commands
from tests.worker.databases import DATABASE_PARAMS

pytestmark = pytest.mark.timeout(900)

VIEWS = """
from django.contrib import auth
from django.http import HttpResponse
from shop.orders import place_order

def checkout(request):
    place_order(1, 20, "EUR")
    return HttpResponse()

def sign_in(request):
    auth.login(request, auth.get_user_model().objects.create_superuser("admin"))
    return HttpResponse()

urlpatterns += [path("checkout/", checkout), path("sign-in/", sign_in)]
"""
MAX_ADMIN_PAGES = 12


class Browser:
    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}"
        no_proxy = urllib.request.ProxyHandler({})
        self._opener = urllib.request.build_opener(no_proxy, urllib.request.HTTPCookieProcessor())

    def open(self, path: str) -> str:
        with self._opener.open(self._url + path, timeout=TIMEOUT_SECONDS) as response:
            return response.read().decode()

    def crawl_admin(self) -> set[str]:
        """Follow the links to groupqueue's pages, and return their paths."""
        pending, seen = ["/admin/"], set()
        while pending and len(seen) < MAX_ADMIN_PAGES:
            link = pending.pop(0)
            path = link.partition("?")[0]
            if path not in seen:
                seen.add(path)
                links = re.findall(r'href="(/admin/groupqueue/[^"#]+)', self.open(link))
                pending += map(html.unescape, links)
        return seen


@pytest.mark.parametrize("database", DATABASE_PARAMS)
def test_readme_and_tutorial(site: Site, database: str, request: pytest.FixtureRequest):
    if database == "postgresql":
        request.getfixturevalue("postgresql")
    _install, _startapp, migrate, _worker = get_commands(README, "Getting started")
    [run_worker] = get_commands(TUTORIAL, "Run them in order")
    explain, _createsuperuser, runserver = get_commands(TUTORIAL, "Find the cause")
    [retry] = get_commands(TUTORIAL, "Fix it and retry")
    [run_tests] = get_commands(TUTORIAL, "Test the fix")
    [calls] = [block for block in blocks(README.read_text("utf-8"), "python") if not block.path]
    site.append("mysite/urls.py", VIEWS)
    port = free_port()
    browser = Browser(port)

    site.run("python manage.py check --fail-level WARNING")
    site.run(migrate)
    site.run("python manage.py shell -c", calls.text)
    with site.start(runserver, f"127.0.0.1:{port}") as web, site.start(run_worker) as worker:
        worker.wait_for("euros for order 17", "order-17 shipped by DHL")
        web.wait_for("Quit the server")
        browser.open("/checkout/")
        worker.wait_for(*tutorial.get_output("Run them in order", only="order 1"))

        site.run("python manage.py shell -c", tutorial.get_shell_input("Make a charge fail"))
        worker.wait_for(*tutorial.get_output("Make a charge fail", only="order 3"))
        worker.wait_for("KeyError: 'GBP'", "Later tasks in this group wait")
        assert "Shipped order 2" not in worker.output
        assert "KeyError: 'GBP'" in site.run(explain)
        browser.open("/sign-in/")
        assert len(browser.crawl_admin()) >= 5

        tutorial.add_missing_rate(site.folder)
        worker.wait_for("Shipped order 3", "stop with Ctrl-C", "Group order-2 is halted")
        site.run(retry)
        worker.wait_for(*tutorial.get_output("Fix it and retry", only="order 2"))

        web.type("Ctrl-C")
        worker.type("Ctrl-C")
        web.wait()
        assert worker.wait() == 0
        assert "KeyboardInterrupt" not in worker.output

    if database == "sqlite":  # A test database would lack the PostgreSQL fixture's schema.
        site.write(section(TUTORIAL, "Test the fix"))
        assert "Ran 1 test" in site.run(run_tests)


def test_output_that_the_code_page_lacks_is_escaped(site: Site):
    site.append("shop/handlers.py", '@handler("日本")\ndef japan(delivery): ...')

    assert r"\u65e5\u672c" in site.run("python manage.py run_group_workers --burst")


def test_closed_pipe_ends_a_command_quietly(site: Site):
    command = site.parse("python manage.py group_queues watch --every 0.1")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}

    with subprocess.Popen(command, cwd=site.folder, env=site.environment, **pipes) as process:
        process.stdout.readline()
        process.stdout.close()

        assert process.stderr.read() == b""
        assert process.wait() == 0
