"""Tests that notices keep the part of a long name that identifies it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from groupqueue.management.output import identifier
from groupqueue.reports.problems.wording import format_name


@pytest.mark.parametrize("shorten", [identifier, format_name])
def test_long_task_name_keeps_its_function(shorten: Callable[[str], str]) -> None:
    name = "shop.webhook.transport.asynchronous.transport.send_webhook_request_async"

    short = shorten(name)

    assert len(short) == 60
    assert short.startswith("shop.")
    assert short.endswith(".send_webhook_request_async")
    assert shorten(name[:60]) == name[:60]
