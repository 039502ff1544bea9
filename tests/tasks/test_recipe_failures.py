"""Run the recipes for webhooks and exports while the services that they use fail."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from groupqueue import get_queue
from groupqueue.testing import run_until_empty
from support.servers import free_port
from tests.markdown import DOCS, blocks
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize(
    ("status", "policy", "events", "dead_letters"),
    [
        (503, "dead_letter", [1, 1, 2, 3], 0),
        (429, "dead_letter", [1, 1, 2, 3], 0),
        (422, "dead_letter", [1, 2, 3], 1),
        (422, "halt", [1], 0),
        (422, "fail", [1, 2, 3], 0),
    ],
)
def test_webhook_is_retried_unless_it_is_rejected(
    define: Define, status: int, policy: str, events: list[int], dead_letters: int
) -> None:
    _models, tasks = blocks((DOCS / "recipes/outgoing-webhooks.md").read_text(), "python")
    source = tasks.text.replace("from hooks.models import Endpoint", "")
    hooks = define(source.replace("dead_letter", policy), Endpoint=mock.Mock())
    responses = [mock.Mock(status_code=code) for code in (status, 200, 200, 200)]
    for event in (1, 2, 3):
        hooks.send.enqueue(7, event)

    with mock.patch("requests.post", side_effect=responses) as post:
        run_until_empty(advance_parked=True, raise_errors=False)

    assert [call.kwargs["json"] for call in post.call_args_list] == events
    assert get_queue().dead_letters().total == dead_letters


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_export_page_answers_while_redis_is_down(
    define: Define, settings: Any, method: str
) -> None:
    tasks, views, *_ = blocks((DOCS / "recipes/export-page.md").read_text(), "python")
    result = define(tasks.text).export.enqueue(7)
    page = define(views.text.replace("shop.tasks", "tests.jobs"), "tests.export_page")
    outage = {"CONNECTION": f"redis://127.0.0.1:{free_port()}"}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | outage}

    response = page.show_export(mock.Mock(method=method, user=mock.Mock(pk=7)), result.id)

    assert response.status_code == 503
    # Refreshing would hide that the cancellation has failed.
    assert response.has_header("Refresh") == (method == "GET")
