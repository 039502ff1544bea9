"""Tests for the `result_retention` option."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import pytest
import redis

from groupqueue.tasks import task
from groupqueue.tasks.checks import check_task_options
from groupqueue.tasks.compat import InvalidTask, TaskResultDoesNotExist
from groupqueue.testing import run_until_empty
from tests.configuration import configure_tasks
from tests.tasks.conftest import Define

if TYPE_CHECKING:
    from pytest_django import Settings


@pytest.mark.parametrize("options", ["", "group='g', takes_context=True"])
@pytest.mark.parametrize("is_declared", [True, False])
def test_zero_stores_nothing(
    define: Define,
    default_client: redis.Redis,
    settings: Settings,
    finished: list[Any],
    options: str,
    *,
    is_declared: bool,
) -> None:
    if is_declared:
        options = f"result_retention=0, {options}"
    else:
        configure_tasks(settings, TASK_OPTIONS={"tests.jobs.*": {"result_retention": 0}})
    job = define(f"@task({options})\ndef job(context=None, link=''): return 7").job
    result = job.enqueue(link="secret")

    for _ in ("waiting", "finished"):
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()
        assert not default_client.keys("*:result:*")
        run_until_empty()

    assert [result.return_value for result in finished] == [7]


def test_worker_that_cannot_import_the_task_stores_nothing(
    define: Define, default_client: redis.Redis
) -> None:
    define("@task(result_retention=0)\ndef job(link): ...").job.enqueue("secret")
    del sys.modules["tests.jobs"].job

    assert run_until_empty(raise_errors=False).failed == 1
    assert not default_client.keys("*:result:*")


@pytest.mark.parametrize("default", [0, 86400])
def test_task_overrides_the_backend(
    define: Define, default_client: redis.Redis, settings: Settings, default: int
) -> None:
    configure_tasks(settings, RESULT_RETENTION=default)
    job = define("@task(group='g', result_retention='1h')\ndef job(): return 7").job
    result = job.enqueue()
    assert job.get_result(result.id).status == "READY"

    run_until_empty()

    assert job.get_result(result.id).return_value == 7
    assert 0 < default_client.ttl(*default_client.keys("*:result:*")) <= 3600


@pytest.mark.parametrize("value", [-1, "soon", False])
def test_invalid_value_is_rejected(define: Define, settings: Settings, value: object) -> None:
    with pytest.raises(InvalidTask, match=r"tests.jobs.job: result_retention .*use 0"):
        define(f"@task(result_retention={value!r})\ndef job(): ...")
    configure_tasks(settings, TASK_OPTIONS={"*": {"result_retention": value}})
    assert [message.id for message in check_task_options()] == ["groupqueue.E008"]


def test_ignore_result_names_the_option() -> None:
    with pytest.raises(TypeError, match=r"'result_retention'.* 0 stores no result"):
        task(ignore_result=True)(print)
