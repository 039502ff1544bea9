"""Tests that no exception keeps a task's failure from being recorded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from groupqueue.testing import run_until_empty
from groupqueue.worker import log_escaping
from tests.tasks.conftest import Define
from tests.worker.execution.unusual_exceptions import every_error


@every_error
@pytest.mark.usefixtures("default_client")
def test_task_fails(
    build: Callable[[], BaseException], define: Define, finished: list[Any]
) -> None:
    log_escaping.install()
    source = """
        @task(max_attempts=1)
        def charge():
            raise build()
    """
    result = define(source, build=build).charge.enqueue()
    run_until_empty(raise_errors=False)

    result.refresh()
    [error] = result.errors
    assert error.exception_class_path.endswith(".Unusual")
    assert [result.status for result in finished] == ["FAILED"]
