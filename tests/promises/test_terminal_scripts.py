"""A script written for 0.5.0 still works when it has a terminal, as under `ssh -t`."""

from __future__ import annotations

import io
import os
import sys
from typing import Any

import pytest
import redis
from django.core.management import call_command

from groupqueue import publish
from groupqueue.actions import groups
from groupqueue.core.calls import Settlement
from groupqueue.management.commands.group_queues import SUBCOMMANDS
from tests.management.conftest import COMMAND, QueueHelper

pytestmark = pytest.mark.django_db(transaction=True)


def run_at_terminal(*arguments: str, answer: bytes = b"n\n") -> None:
    """Run a subcommand. CommandError means that it failed, or that its prompt was declined."""
    controller, device = os.openpty()
    with (
        open(controller, "wb", buffering=0) as keyboard,
        open(device) as stdin,
        open(os.dup(device), "w") as stderr,
        pytest.MonkeyPatch.context() as patch,
    ):
        keyboard.write(answer)
        patch.setattr(sys, "stdin", stdin)
        call_command(COMMAND, *arguments, stdout=io.StringIO(), stderr=stderr)


def test_no_other_subcommand_has_a_prompt() -> None:
    assert {name for name, subcommand in SUBCOMMANDS.items() if subcommand.get_prompt} == {
        "cancel", "cancel-topic", "drop", "drop-results", "edit", "kept-rows", "outbox-delete",
        "purge", "release", "reshard", "resume", "run-again", "skip", "stop",
    }  # fmt: skip


def test_commands_do_not_ask_about_a_skipped_step(default_client: redis.Redis) -> None:
    helper = QueueHelper(default_client)
    queue = helper.queue
    queue.skip("order", *helper.publish("order", topic="charge"))
    helper.dead_letter("order", topic="pack")
    helper.publish("order")

    queue.stop()
    run_at_terminal("start")
    queue.pause_topic("note")
    run_at_terminal("resume-topic", "note")
    run_at_terminal("retry-topic", "note")
    for subcommand in ("retry", "resume"):
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
        run_at_terminal(subcommand, "order")
    run_at_terminal("reschedule", publish("note", 1, group="order", delay="1h"), "--delay=2h")
    run_at_terminal("redrive", "--topic", "pack")

    assert [message.topic for message in queue.peek("order").messages] == ["pack", "note"]


def test_purge_succeeds_if_a_message_arrives_during_its_prompt(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper = QueueHelper(default_client)
    helper.publish("order", topic="charge")
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    purge = groups.purge

    def publish_and_purge(*arguments: Any) -> Any:
        helper.publish("order", topic="ship")
        return purge(*arguments)

    monkeypatch.setattr(groups, "purge", publish_and_purge)

    run_at_terminal("purge", "order", answer=b"y\n")

    assert [message.topic for message in helper.queue.peek("order").messages] == ["ship"]
    assert helper.queue.explain("order").state == "paused"


def test_purge_succeeds_if_the_only_message_is_running(default_client: redis.Redis) -> None:
    helper = QueueHelper(default_client)
    helper.publish("order")
    helper.claim()

    run_at_terminal("purge", "order", "--yes")
    run_at_terminal("purge", "order", answer=b"y\n")

    assert helper.queue.explain("order").state == "leased"
