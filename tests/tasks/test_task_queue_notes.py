"""Tests that commands and the admin's search know which queue a task uses."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import Delivery, handler, registry
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import QueueHelper, run_cli, type_input
from tests.tasks.conftest import Define

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

SOURCE = """
import enum

class Queues(str, enum.Enum):
    MAIL = "mail"

@task(queue_name="mail", concurrency=2)
def offer(): ...

@task(queue_name=Queues.MAIL, concurrency=2, concurrency_key="smtp")
def remind(): ...

@task
def routed(): ...
"""
OFFER = "tests.jobs.offer"
OFFER_GROUP = f"groupqueue:concurrency:{OFFER}"
NOTE = "New calls of tests.jobs.%s normally go to queue mail."


@pytest.fixture(autouse=True)
def jobs(define: Define, default_client: redis.Redis, settings: Any) -> Any:
    """A module whose tasks use the queue "mail"."""
    default = settings.GROUPQUEUE["default"]
    settings.GROUPQUEUE = {"default": default, "mail": default}
    options = {"TASK_OPTIONS": {"tests.jobs.routed": {"queue_name": "mail"}}}
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": options}}
    return define(SOURCE)


@pytest.mark.parametrize(
    ("line", "name"),
    [
        (f"cancel-topic {OFFER} --yes", "offer"),
        (f"topic {OFFER} --queue=default", "offer"),
        (f"dead --topic {OFFER}", "offer"),
        (f"runs --name {OFFER}", "offer"),
        (f"schedule --run {OFFER}", "offer"),
        (f"rate 10/h --group {OFFER_GROUP}", "offer"),
        ("pause groupqueue:concurrency:smtp", "remind"),
        ("pause-topic tests.jobs.routed", "routed"),
    ],
)
def test_command_names_the_queue_of_its_task(line: str, name: str) -> None:
    result = run_cli(*line.split())

    assert NOTE % name in f"{result.stdout}\n{result.error}".splitlines()
    assert str(result).count("New calls") == 1
    assert "New calls" not in run_cli(*line.split(), "--json").stdout
    assert "New calls" not in str(run_cli(*line.split(), "--queue=mail"))


def test_prompt_names_the_queue_of_its_task(monkeypatch: pytest.MonkeyPatch) -> None:
    type_input(monkeypatch, "n\n")

    assert NOTE % "offer" in run_cli("cancel-topic", OFFER).stderr


def test_payload_that_edit_prints_stays_json(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))

    @handler("note")
    def handle(delivery: Delivery) -> None: ...

    QueueHelper(default_client).halt(OFFER_GROUP)

    assert json.loads(run_cli("edit", OFFER_GROUP).stdout) == 1


def test_unknown_name_is_not_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    module = "groupqueue.outbox.migrations.0001_initial"  # It is in an installed app.
    monkeypatch.delitem(sys.modules, module, raising=False)

    assert run_cli("topic", f"{module}.send").code == 0
    assert run_cli("pause", f"groupqueue:concurrency:{module}.send").code == 0
    assert module not in sys.modules


@pytest.mark.parametrize("queue", ["default", "mail"])
@pytest.mark.parametrize("text", [OFFER, "unknown"])
def test_search_opens_a_task_in_the_selected_queue(
    admin_client: Client, text: str, queue: str
) -> None:
    page = get_page(admin_client, admin_url("find"), text=text, queue=queue)

    links = [tag["href"] or "" for _, tag in page.tags if "link-button" in (tag.get("class") or "")]
    [link] = [link for link in links if f"topic={text}" in link]
    assert f"queue={queue}" in link


def test_task_that_is_mistaken_for_a_group_is_recognized() -> None:
    assert NOTE % "offer" in run_cli("pause", OFFER).stdout


@pytest.mark.parametrize("queue", ["default", "mail"])
def test_page_of_a_task_in_another_queue_says_so(admin_client: Client, queue: str) -> None:
    response = admin_client.get(admin_url("topic"), {"queue": queue, "topic": OFFER})

    assert (NOTE % "offer" in response.text) == (queue == "default")
