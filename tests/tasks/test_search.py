"""Tests for finding a task by its arguments."""

from __future__ import annotations

import pytest

from tests.management.conftest import run_cli
from tests.tasks.conftest import Define


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("default_client")
def test_only_the_arguments_of_a_task_match(define: Define) -> None:
    jobs = define("""
        @task()
        def greet(name, *, city):
            pass
    """)
    result = jobs.greet.enqueue("Ada", city="Zürich")

    for text in ("ada", "ZÜRICH"):
        [match] = run_cli("find", text, "--payloads", "--json").document["matches"]
        assert (match["message"]["id"], match["message"]["name"]) == (
            result.id,
            jobs.greet.module_path,
        )
    assert run_cli("find", "default", "--payloads").code == 1
