"""Tests for a task's result and attempts on the message page and in the `message` subcommand."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import Client

from groupqueue import get_queue
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("default_client")
def test_finished_task_shows_its_result_and_errors(
    define: Define, admin_client: Client, settings: Any
) -> None:
    jobs = define("""
        @task(group="g")
        def greet(name):
            calls.append(name)
            if len(calls) == 1:
                raise KeyError("<secret " + "error>")
            return "secret result"
    """)
    message_id = jobs.greet.enqueue("secret argument").id
    run_until_empty(raise_errors=False)
    get_queue().retry("g")
    run_until_empty()

    page = get_page(admin_client, admin_url("message"), id=message_id)
    document = run_cli("message", message_id, "--payloads", "--json").document

    assert (document["state"], document["result"]) == ("handled", "secret result")
    assert [attempt["outcome"] for attempt in document["attempts"]] == ["failed", "succeeded"]
    assert "<secret error>" in run_cli("message", message_id).stdout
    assert page.counters["Task"] == jobs.greet.module_path
    assert "secret argument" in page.texts["payload"]
    assert "secret result" in page.texts["result"]
    assert "<secret error>" in page.texts["traceback-1"]
    assert page.tables["attempts"][1]["Exception"].text == "KeyError"

    options = {"SHOW_PAYLOADS": lambda _, value: value.get("task"), "SHOW_ERRORS": False}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    assert "secret" not in get_page(admin_client, admin_url("message"), id=message_id).html
    assert "result" not in run_cli("message", message_id, "--payloads", "--json").document
