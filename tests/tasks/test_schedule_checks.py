"""Tests for the warning about a schedule whose queue doesn't exist."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue.checks import check_settings
from groupqueue.tasks.checks import check_scheduled_tasks
from tests.tasks.conftest import Define


@pytest.mark.parametrize(
    ("options", "queues", "missing"),
    [
        ("every=2, queue_name='reports'", ["default", "mail"], "reports"),
        ("cron='0 3 * * *', queue_name='reports'", ["default"], "reports"),
        ("every=2", ["shop", "mail"], "default"),
    ],
)
def test_schedule_on_an_undefined_queue_is_reported(
    define: Define, settings: Any, options: str, queues: list[str], missing: str
) -> None:
    settings.GROUPQUEUE = dict.fromkeys(queues, settings.GROUPQUEUE["default"])
    define(f"@task({options})\ndef job(): ...")

    [warning] = check_scheduled_tasks()

    assert warning.id == "groupqueue.W016"
    assert f"tests.jobs.job uses queue {missing!r}" in warning.msg
    assert ", ".join(queues) in warning.hint


@pytest.mark.parametrize(
    ("options", "overrides"),
    [
        ("every=2, queue_name='shop'", {}),
        ("every=2", {"tests.*": {"queue_name": "shop"}}),
        ("every=2, queue_name='reports'", {"tests.jobs.job": {"queue_name": "shop"}}),
        ("queue_name='reports'", {}),  # `enqueue()` reports this.
    ],
)
def test_site_whose_schedules_can_run_is_not_warned(
    define: Define, settings: Any, options: str, overrides: dict[str, Any]
) -> None:
    settings.GROUPQUEUE = {"shop": settings.GROUPQUEUE["default"]}
    backend = settings.TASKS["default"] | {"OPTIONS": {"TASK_OPTIONS": overrides}}
    settings.TASKS = {"default": backend}
    define(f"@task({options})\ndef job(): ...")

    assert not check_scheduled_tasks()


@pytest.mark.parametrize("queues", [None, {}, {"default": {"CONECTION": "redis://localhost"}}])
def test_invalid_setting_is_only_reported_as_such(
    define: Define, settings: Any, queues: object
) -> None:
    define("@task(every=2, queue_name='reports')\ndef job(): ...")
    settings.GROUPQUEUE = queues

    assert {error.id for error in check_settings() + check_scheduled_tasks()} == {"groupqueue.E001"}
