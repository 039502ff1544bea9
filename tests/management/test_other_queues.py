"""Tests that no subcommand or page gives an all-clear for a queue that it didn't read."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest
from django.test import Client

from groupqueue import get_queue, publish
from groupqueue.checks import check_outbox_schema
from groupqueue.core.calls import Settlement
from groupqueue.management.commands.group_queues import SUBCOMMANDS
from groupqueue.transport.connections import get_transport
from support.servers import free_port
from tests.admin.conftest import admin_url, get_page
from tests.management.conftest import CommandResult, QueueHelper, run_cli, type_input
from tests.management.sharded_queue import GROUPS, SHARDS
from tests.table_rows import row

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

GROUP = "user:ada o'hara"
NOTE = "This only covers queue default."
UNKNOWN_ID = "0" * 32
REQUIRED_ARGUMENTS = {
    **dict.fromkeys(("explain", "peek", "history", "find", "edit"), "order"),
    **dict.fromkeys(("pause", "resume", "retry", "release", "purge"), "order"),
    **dict.fromkeys(("topic", "pause-topic", "resume-topic", "retry-topic", "cancel-topic"), "a"),
    **dict.fromkeys(("message", "cancel", "run-again", "stop-job"), UNKNOWN_ID),
    **dict.fromkeys(("outbox-retry", "outbox-delete"), UNKNOWN_ID),
    **dict.fromkeys(("redrive", "drop"), "--all"),
    "rate": "1/s",
    "set-tier": "order 1",
    "skip": f"order {UNKNOWN_ID}",
    "reschedule": f"{UNKNOWN_ID} --delay=1h",
    "reshard": "--to=1",
    "kept-rows": "discard --all",
    "drop-results": "--older-than=1h",
}


@pytest.fixture
def two_queues(helper: QueueHelper, settings: Any) -> None:
    """The empty queues "default" and "mail", each with an outbox."""
    default = settings.GROUPQUEUE["default"] | {"OUTBOX": True}
    settings.GROUPQUEUE = {"default": default, "mail": default}


@pytest.fixture
def halted_id(helper: QueueHelper, settings: Any) -> str:
    """The id of a halted message in the queue "mail". The default queue is empty."""
    default = settings.GROUPQUEUE["default"]
    settings.GROUPQUEUE = {"default": default, "mail": {"CONNECTION": default["CONNECTION"]}}
    message_id = publish("note", "needle", group=GROUP, queue="mail", on_commit=False)
    lease = get_transport("mail").claim("worker-1", 60)
    assert lease is not None
    get_transport("mail").settle(Settlement.halt(lease, "max_attempts", "OSError: boom"))
    return message_id


def add_unreachable_queue(settings: Any) -> None:
    connection = f"redis://127.0.0.1:{free_port()}/0"
    settings.GROUPQUEUE = settings.GROUPQUEUE | {"far": {"CONNECTION": connection}}


def get_suggestion(result: CommandResult, queue: str) -> list[str]:
    lines = f"{result.stdout}\n{result.error}".splitlines()
    [line] = [line for line in lines if f"--queue={queue}" in line]
    return shlex.split(line.partition(" group_queues ")[2])


def test_suggested_command_finds_the_halted_group(halted_id: str) -> None:
    for code, *arguments in (
        (0, "stats"),
        (0, "watch", "--count", "1"),
        (0, "errors"),
        (0, "errors", "--queue", "default"),
        (0, "groups"),
        (1, "explain", GROUP),
        (1, "retry", GROUP),
        (1, "resume", GROUP),
        (1, "find", "ada"),
        (1, "find", "needle", "--payloads"),
        (1, "message", halted_id),
        (1, "cancel", halted_id, "--yes"),
        (0, "pause", GROUP),
    ):
        with row(*arguments):
            result = run_cli(*arguments)
            followed = run_cli(*get_suggestion(result, "mail"))

            assert (result.code, followed.code) == (code, 0)
            assert "user:ada" in followed.stdout
    assert get_queue("mail").explain(GROUP).state == "halted"


@pytest.mark.usefixtures("halted_id")
def test_output_says_what_the_other_queue_holds() -> None:
    assert "In queue mail, this group is halted." in run_cli("explain", GROUP).stdout
    assert "Queue mail: 0 running, 0 waiting, 0 retrying, 1 blocked" in run_cli("errors").stdout
    assert "mail" not in run_cli("explain", "unknown").stdout

    queue = get_queue("mail")
    queue.skip(GROUP, queue.explain(GROUP).halted_id)

    assert "In queue mail, this group has dead letters." in run_cli("explain", GROUP).stdout
    assert "1 dead letter." in run_cli("dead").stdout


@pytest.mark.usefixtures("halted_id")
def test_unreachable_queue_is_named_and_changes_no_exit_code(settings: Any) -> None:
    add_unreachable_queue(settings)

    for code, *arguments in ((0, "stats", "--max-halted", "0"), (1, "explain", GROUP)):
        result = run_cli(*arguments)

        assert result.code == code
        assert "Queue far couldn't be read" in result.stdout
        assert get_suggestion(result, "far")[0] == get_suggestion(result, "mail")[0] == arguments[0]


@pytest.mark.usefixtures("helper")
def test_group_is_found_in_any_shard_of_the_other_queue(settings: Any) -> None:
    default = settings.GROUPQUEUE["default"]
    mail = {"CONNECTION": default["CONNECTION"], "SHARDS": SHARDS}
    settings.GROUPQUEUE = {"default": default, "mail": mail}
    for group in GROUPS:
        publish("note", 1, group=group, queue="mail", on_commit=False)
        get_queue("mail").pause(group)

    assert f"0 retrying, {SHARDS} blocked" in run_cli("errors").stdout
    for group in GROUPS:
        assert "In queue mail, this group is paused." in run_cli("peek", group).stdout


@pytest.mark.usefixtures("halted_id")
def test_json_describes_only_the_selected_queue() -> None:
    stats, explained = run_cli("stats", "--json"), run_cli("explain", GROUP, "--json")

    assert (stats.document["halted"], stats.stderr, stats.error) == (0, "", "")
    assert explained.document["state"] == "empty"
    assert get_suggestion(explained, "mail") == ["explain", "--queue=mail", GROUP]


@pytest.mark.usefixtures("helper")
def test_single_queue_needs_no_note() -> None:
    assert run_cli("errors").stdout == "no errors\n"


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("two_queues")
# `publish` looks for nothing, and scripts read the message's id from the end of its output.
@pytest.mark.parametrize("verb", sorted(SUBCOMMANDS.keys() - {"publish"}))
def test_every_subcommand_says_that_it_covers_one_queue(verb: str, settings: Any) -> None:
    arguments = [verb, *REQUIRED_ARGUMENTS.get(verb, "").split()]
    if SUBCOMMANDS[verb].get_prompt:
        arguments.append("--yes")

    result = run_cli(*arguments)
    assert (result.stdout + result.error).count(NOTE) == 1
    assert NOTE not in run_cli(*arguments, "--json").stdout

    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"]}
    assert NOTE not in str(run_cli(*arguments))


@pytest.mark.usefixtures("two_queues")
def test_no_note_if_the_queue_was_chosen_or_the_group_was_found(helper: QueueHelper) -> None:
    helper.halt("order")

    for line in (
        "explain order",
        "retry order",
        "purge order --yes",
        "pause order --queue=default",
        "rate 1/s --queue=default",
        "stop --yes --queue=default",
    ):
        assert NOTE not in str(run_cli(*line.split())), line


@pytest.mark.usefixtures("two_queues")
def test_export_has_no_note(helper: QueueHelper) -> None:
    helper.dead_letter("order")

    assert json.loads(run_cli("dead", "--payloads").stdout)["group"] == "order"


@pytest.mark.usefixtures("two_queues")
def test_summary_counts_delayed_messages() -> None:
    publish("note", 1, queue="mail", group=None, delay="1h", on_commit=False)
    publish("note", 1, queue="mail", group="order", delay="1h", on_commit=False)

    assert "0 blocked, 2 scheduled for later, 0 dead letters." in run_cli("stats").stdout


def test_prompt_names_its_queue_if_there_are_several(
    halted_id: str, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    type_input(monkeypatch, "")
    for arguments in (("purge", GROUP), ("cancel", halted_id), ("resume", "--all")):
        *_, scope, question = run_cli(*arguments, "--queue=mail").stderr.splitlines()

        assert scope == "This only applies to queue mail."
        assert question.endswith("? [y/N] ")

    settings.GROUPQUEUE = {"mail": settings.GROUPQUEUE["mail"]}
    assert "mail" not in run_cli("purge", GROUP).stderr


@pytest.mark.usefixtures("halted_id")
def test_edit_that_fails_before_its_prompt_points_to_the_group() -> None:
    assert "In queue mail, this group is halted." in run_cli("edit", GROUP, "2").error


def test_drop_that_purge_suggests_keeps_to_its_queue(halted_id: str, helper: QueueHelper) -> None:
    helper.dead_letter("order")
    get_queue("mail").skip(GROUP, halted_id)

    command = run_cli("purge", "--all", "--queue=mail", "--yes").stderr.split("`")[1]
    run_cli(*shlex.split(command.removeprefix("group_queues ")), "--yes")

    assert get_queue("mail").dead_letters().total == 0
    assert helper.queue.dead_letters().total == 1


@pytest.mark.usefixtures("two_queues")
def test_tenant_check_suggests_relaying_each_queue(settings: Any) -> None:
    settings.TENANT_APPS = ["groupqueue.outbox"]
    [error] = check_outbox_schema()
    assert "`group_queues relay` and `group_queues relay --queue=mail`" in str(error.hint)

    settings.GROUPQUEUE = {"default": {"SHARDS": "invalid"}}
    [error] = check_outbox_schema()
    assert "`group_queues relay`" in str(error.hint)


@pytest.mark.usefixtures("halted_id")
def test_admin_pages_link_to_the_other_queues(admin_client: Client, settings: Any) -> None:
    add_unreachable_queue(settings)

    for name in ("now", "errors", "groups", "dead", "scheduled", "runs", "topic", "group"):
        page = get_page(admin_client, admin_url(name), group=GROUP, topic="note")
        links = [
            tag["href"] or "" for _, tag in page.tags if "link-button" in (tag.get("class") or "")
        ]

        for queue in ("mail", "far"):
            assert any(f"?queue={queue}" in link for link in links), name
    assert page.notices[1:] == [
        "In queue mail, this group is halted.",
        "Queue far couldn't be read, and may have this group.",
    ]
