"""Put every option on a failing step, on the next step and on both, with the README's settings.

The next step must wait, unless there is a warning or the manual lists the option.
"""

from __future__ import annotations

import datetime
import inspect
import re
from collections.abc import Callable, Iterator
from dataclasses import fields
from typing import Any

import pytest
import redis
from django.db import connections, transaction

from groupqueue import handler, publish
from groupqueue.tasks import GroupTask, task
from groupqueue.tasks.compat import InvalidTask
from tests.configuration import configure_queues
from tests.markdown import DOCS
from tests.tasks.conftest import Define
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture
from tests.tasks.step_helpers import ORDER, expire_head, read_checks, read_warnings, run_queues

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

LATER = datetime.datetime(2099, 1, 1, tzinfo=datetime.UTC)
VALUES: dict[str, dict[str, Any]] = {
    "across_groups": {"across_groups": True, "batch": 5},
    "backend": {"backend": "immediate"},
    "backoff": {"backoff": (60, 60)},
    "batch": {"batch": 5},
    "coalesce": {"coalesce": True},
    "concurrency": {"concurrency": 2},
    "concurrency_key": {"concurrency_key": "key", "concurrency": 2},
    "cron": {"cron": "0 3 * * *"},
    "dedup_by": {"dedup_by": "key", "dedup_key": "key"},
    "dedup_key": {"dedup_key": "{number}"},
    "dedup_window": {"dedup_window": 600, "dedup_key": "key"},
    "delay": {"delay": 3600},
    "eta": {"eta": LATER},
    "every": {"every": "1h"},
    "expires_in": {"expires_in": 3600},
    "group": {"group": "other-{number}"},
    "headers": {"headers": {"name": "value"}},
    "hold": {"hold": True, "delay": 3600},
    "max_attempts": {"max_attempts": 1},
    "max_block": {"max_block": 1},
    "max_crashes": {"max_crashes": 1},
    "missed": {"missed": "skip", "every": "1h"},
    "on_commit": {"on_commit": False},
    "on_error": {"on_error": {ValueError: "fail"}},
    "on_exhausted": {"on_exhausted": "dead_letter"},
    "once": {"once": True},
    "overlap": {"overlap": "queue", "every": "1h"},
    "priority": {"priority": 4},
    "queue": {"queue": "mail"},
    "queue_name": {"queue_name": "mail"},
    "result_retention": {"result_retention": 0},
    "retry_for": {"retry_for": 1},
    "run_after": {"run_after": LATER},
    "takes_context": {"takes_context": True},
    "timeout": {"timeout": 600},
    "timezone": {"timezone": "UTC", "cron": "0 3 * * *"},
    "using": {"using": "other"},
    "width": {"width": 2},
    "window": {"window": 5, "coalesce": True},
}
"""A value for each option, with the options that it requires."""

# What happens with the option on the first step, the second and both. With any other, it waits.
EXPECTED = {
    ("task", "backend"): "listed listed listed",
    ("task", "concurrency"): "invalid invalid invalid",
    ("task", "concurrency_key"): "invalid invalid invalid",
    ("task", "dedup_key"): "waits waits warns",
    ("task", "expires_in"): "warns waits warns",
    ("task", "group"): "listed listed waits",
    ("task", "on_error"): "listed waits listed",
    ("task", "on_exhausted"): "listed waits listed",
    ("task", "queue_name"): "warns warns waits",
    ("using", "backend"): "listed listed listed",
    ("using", "concurrency"): "invalid invalid invalid",
    ("using", "concurrency_key"): "invalid invalid invalid",
    ("using", "dedup_key"): "waits waits warns",
    ("using", "expires_in"): "warns waits warns",
    ("using", "group"): "warns warns waits",
    ("using", "queue_name"): "warns warns waits",
    ("using", "run_after"): "warns waits waits",
    ("handler", "on_error"): "listed waits listed",
    ("handler", "on_exhausted"): "listed waits listed",
    ("handler", "queue"): "warns warns waits",
    ("publish", "dedup_by"): "waits waits listed",
    ("publish", "dedup_key"): "waits waits listed",
    ("publish", "dedup_window"): "waits waits listed",
    ("publish", "delay"): "warns waits waits",
    ("publish", "eta"): "warns waits waits",
    ("publish", "expires_in"): "warns waits warns",
    ("publish", "group"): "listed listed waits",
    ("publish", "on_commit"): "waits listed waits",
    ("publish", "queue"): "warns warns waits",
    ("publish", "using"): "waits listed waits",
    ("publish", "width"): "listed listed listed",
}
PLACES = ("first", "second", "both")
TASKS = """
    @task(**first)
    def charge(context=None, number=1): raise ValueError

    @task(**second)
    def ship(context=None, number=1): calls.append("ship")
"""


def get_keywords(function: Callable[..., Any]) -> set[str]:
    parameters = inspect.signature(function).parameters.values()
    return {item.name for item in parameters if item.kind is item.KEYWORD_ONLY}


# @task passes further keywords on to the task's class.
FIELDS = {item.name for item in fields(GroupTask) if not item.name.startswith("_")}
OPTIONS = {
    "task": get_keywords(task) | (FIELDS - {"func", "run_after"}),
    "using": get_keywords(GroupTask.using),
    "handler": get_keywords(handler),
    "publish": get_keywords(publish),
}


def read_listed_options() -> set[str]:
    page = (DOCS / "concepts/groups.md").read_text()
    section = page.split("## What lets a later step go first")[1].split("\n## ")[0]
    first_cells = re.findall(r"^\|(.*?)\|", section, re.MULTILINE)
    return set(re.findall(r"`(\w+)`", " ".join(first_cells)))


def enqueue_tasks(define: Define, api: str, first: Any, second: Any) -> list[str]:
    group = {"group": ORDER}
    if api == "task":
        jobs = define(TASKS, first=group | first, second=group | second)
        steps = [jobs.charge, jobs.ship]
    else:
        jobs = define(TASKS, first=group, second=group)
        steps = [jobs.charge.using(**first), jobs.ship.using(**second)]
    for step in steps:
        step.enqueue(number=1)
    return jobs.calls


def publish_messages(api: str, first: Any, second: Any) -> list[str]:
    calls: list[str] = []

    def charge(delivery: Any) -> None:
        raise ValueError

    def ship(delivery: Any) -> None:
        calls.append("ship")

    for function, options in ((charge, first), (ship, second)):
        topic = f"steps.{function.__name__}"
        if api == "handler":
            schedule = {"every": "1h"} if options.keys() & {"group", "priority"} else {}
            handler(topic, **options | schedule)(function).publish({}, group="order-1")
        else:
            handler(topic)(function)
            publish(topic, {}, **{"group": "order-1"} | options)
    return calls


@pytest.fixture
def _other_database() -> Iterator[None]:
    connections["other"] = connections["default"].copy(alias="other")
    yield
    del connections["other"]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.usefixtures("_other_database")
@pytest.mark.parametrize(
    ("api", "option"), [(api, name) for api in OPTIONS for name in sorted(OPTIONS[api])]
)
def test_second_step_waits_or_the_developer_is_told(
    define: Define,
    settings: Any,
    default_client: redis.Redis,
    caplog: pytest.LogCaptureFixture,
    *,
    api: str,
    option: str,
    place: str,
) -> None:
    assert option in VALUES, f"Classify the option {option} of {api}."
    configure_queues(settings, MAX_ATTEMPTS=2, BACKOFF=(60, 60))
    if option == "using":
        configure_queues(settings, OUTBOX=False, DURABLE=False)  # It has no outbox table.
    settings.TASKS = settings.TASKS | {
        "immediate": {"BACKEND": "groupqueue.tasks.ImmediateBackend"}
    }
    first = {} if place == "second" else VALUES[option]
    second = {} if place == "first" else VALUES[option]
    expected = EXPECTED.get((api, option), "waits waits waits").split()[PLACES.index(place)]
    if expected == "invalid":
        with pytest.raises(InvalidTask):
            enqueue_tasks(define, api, first, second)
        return

    with transaction.atomic():
        if api in ("task", "using"):
            calls = enqueue_tasks(define, api, first, second)
        else:
            calls = publish_messages(api, first, second)
    if option == "expires_in":
        run_queues()
        expire_head(default_client)
    run_queues(advance=True)

    stored = [
        item for key in default_client.keys("*:q:*") for item in default_client.lrange(key, 0, -1)
    ]
    is_waiting = not calls and any(b'.ship"' in item for item in stored)
    is_warned = bool(read_checks() or read_warnings(caplog))
    if is_waiting:
        assert expected == "waits"
        assert not is_warned or (api, option) in EXPECTED
    else:
        assert expected == ("warns" if is_warned else "listed")
        assert VALUES[option].keys() & read_listed_options()
