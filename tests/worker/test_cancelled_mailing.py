"""The manual's recipe for work that was enqueued by mistake, with real workers."""

from __future__ import annotations

import re

import pytest

from tests.docs.project import ROOT
from tests.worker.developer_site import Site

pytestmark = pytest.mark.long

PAGE = (ROOT / "docs/how-to/cancelling-work.md").read_text()
RECIPE = re.findall(r"python manage\.py (group_queues .* shop\.tasks\.send_offer)", PAGE)
TASK = """
@task({options})
def send_offer(number):
    print("sent", number, flush=True)
"""


@pytest.mark.parametrize(
    "options",
    [
        "concurrency=3",
        pytest.param("", marks=pytest.mark.extended),
        pytest.param('group="list"', marks=pytest.mark.extended),
    ],
)
def test_recipe_sends_nothing_while_a_worker_parks_the_calls(site: Site, options: str) -> None:
    pause, cancel, resume = (f"django-admin {command}" for command in RECIPE)
    site.create(debug=False)
    site.append("shop/tasks.py", TASK.format(options=options))
    site.call("[send_offer.enqueue(number) for number in range(150)]")

    site.project.run(pause)
    worker = site.start("default", "--concurrency=4")
    output = site.project.run(cancel, "--yes")
    site.project.run(resume)
    site.call("send_offer.enqueue('wanted')")
    worker.wait_for_printed("wanted")

    assert "Cancelled 150 messages" in output
    assert worker.stop().printed.count("sent ") == 1
