"""Declare an order's steps, run them, and collect what the developer is told."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.checks import run_checks

from groupqueue import registry
from groupqueue.testing import Failure, run_until_empty
from tests.tasks.conftest import Define

ORDER = "order-{number}"
STEPS = """
    @task(**first)
    def charge(number=1, event_id="e1"):
        if errors:
            raise errors[0]
        calls.append("charge")
        return "charged"

    @task(**second)
    def ship(number=1, event_id="e1"):
        calls.append("ship")
        return "shipped"
"""


def define_steps(
    define: Define,
    first: dict[str, Any] | None = None,
    second: dict[str, Any] | None = None,
    error: Exception | None = None,
) -> Any:
    """Declare `charge` and `ship` in one group, each with further options."""
    return define(
        STEPS,
        first={"group": ORDER} | (first or {}),
        second={"group": ORDER} | (second or {}),
        errors=[error] if error else [],
    )


def run_queues(*, advance: bool = False) -> list[Failure]:
    return [
        failure
        for queue in ("default", "mail")
        for failure in run_until_empty(queue, raise_errors=False, advance_parked=advance).failures
    ]


def read_checks() -> dict[str, str]:
    """Return the text of each system check about steps that isn't silenced, by its short id."""
    registry.discover()
    messages = [item for item in run_checks(tags=["groupqueue"]) if not item.is_silenced()]
    texts = {str(item.id).removeprefix("groupqueue."): str(item) for item in messages}
    return {name: text for name, text in texts.items() if name in ("W021", "W022", "W023")}


def read_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the actions of the logged warnings about tasks."""
    actions = [getattr(item, "action", "") for item in caplog.records]
    return [action for action in actions if action.startswith("task_")]


def expire_head(client: Any, group: str = "order-1") -> None:
    """If a group's first message can expire, move its expiry time into the past."""
    expiry = slice(45, 58)
    for key in client.keys(f"*:q:{group}"):
        element = bytearray(client.lindex(key, 0))
        if int(element[expiry]):
            element[expiry] = b"1000000000000"
            client.lset(key, 0, bytes(element))
