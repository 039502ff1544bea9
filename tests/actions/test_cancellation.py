"""Tests for cancelling messages from the command line and the admin."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from django.test import Client

from groupqueue import BulkJob, HaltFilter, Outgoing, conf, publish, publish_many
from groupqueue.core import calls
from groupqueue.exceptions import InvalidArgument, TaskCancelled
from groupqueue.worker.services.bulk_jobs import BulkJobService
from tests.admin.conftest import admin_url, get_page, sign_in, viewer  # noqa: F401
from tests.management.conftest import QueueHelper, run_cli
from tests.management.job_runner import execute_job
from tests.shards.conftest import Configure, configure, group_in_shard  # noqa: F401
from tests.worker.traces import wait_until


def run_job(helper: QueueHelper, perform: Callable[[Any], Any] | None = None) -> Any:
    [job] = helper.queue.jobs()
    perform = perform or helper.queue.perform
    return execute_job(helper, job.id, perform=perform, get_result_ms=conf.get_result_ms)


def test_command_cancels_a_message_in_the_middle_of_its_group(helper: QueueHelper) -> None:
    running, middle, last = helper.publish("g", 1, 2, 3)
    helper.claim()

    assert run_cli("cancel", middle).code != 0  # It needs confirmation.
    assert run_cli("cancel", middle, "--yes", "--comment", "why").code == 0

    for arguments in ([middle], [running], ["0" * 32], ["malformed"], [last, "--group", "other"]):
        result = run_cli("cancel", *arguments, "--yes", "--json")
        assert (result.code != 0, result.document["outcome"]) == (True, "not scheduled")
    assert helper.waiting("g") == [1, 3]
    [entry] = helper.queue.audit_log(group="g")
    assert (entry.action, entry.target, entry.count, entry.reason) == ("cancel", middle, 1, "why")
    assert helper.queue.cancel(last) is False  # This is still only for scheduled messages.


@pytest.mark.django_db(transaction=True)
def test_command_cancels_a_rejected_outbox_row(helper: QueueHelper, settings: Any) -> None:
    from groupqueue.outbox.models import OutgoingMessage

    options = {"OUTBOX": True, "MAX_GROUP_DEPTH": 1}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    message_id = [publish("t", number, group="g") for number in range(2)][1]
    OutgoingMessage.objects.update(refused="conflict")

    assert run_cli("cancel", message_id, "--yes").code == 0

    assert not OutgoingMessage.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_admin_cancels_a_waiting_message_and_stops_a_running_task(
    helper: QueueHelper,
    admin_client: Client,
    viewer: Client,  # noqa: F811
) -> None:
    from tests.tasks import shop

    running, group = shop.charge.using(group="a%20 b").enqueue(17), "a%20 b"
    [waiting] = helper.publish(group, 1)
    helper.claim()

    for message_id in (waiting, running.id):
        page = get_page(admin_client, admin_url("message"), id=message_id)
        [form] = (form for form in page.forms if form.name() == "cancel")
        assert viewer.post(form.action, form.fields).status_code == 403
        admin_client.post(form.action, form.fields)

    assert helper.queue.peek(group).depth == 1
    assert [entry.count for entry in helper.queue.audit_log(group=group)] == [0, 1]
    helper.transport.recover("worker-1", 0, is_dead=True)
    assert helper.transport.claim("worker-1", 30) is None


@pytest.mark.django_db(transaction=True)
def test_job_cancels_only_the_waiting_messages_of_its_topic(
    helper: QueueHelper, admin_client: Client
) -> None:
    helper.publish("halted", 0)
    helper.halt("halted")
    helper.publish("halted", 1)
    helper.publish("running", 2, 3)
    while helper.claim().group != "running":
        pass
    publish("note", 4, group="delayed", delay=3600)
    publish_many(Outgoing(("note", "other")[n % 2], n, group="wide", width=2) for n in range(4))
    helper.transport.nack(helper.claim(), 3600)
    page = get_page(admin_client, admin_url("topic"), topic="note")
    [form] = (form for form in page.forms if form.name() == "cancel-topic")

    admin_client.post(form.action, form.fields)
    submitted_at = helper.queue.snapshot().taken_at
    wait_until(lambda: helper.queue.snapshot().taken_at > submitted_at, "the clock to advance")
    helper.publish("halted", "later")

    assert run_job(helper).state == "done"
    left = {group: helper.waiting(group) for group in ("halted", "running", "wide")}
    assert left == {"halted": ["later"], "running": [2], "wide": [1, 3]}
    assert (helper.queue.scheduled().total, len(helper.queue.halted())) == (0, 0)
    assert not helper.queue.check_integrity().faults


def test_job_cancels_one_task_on_every_shard(
    helper: QueueHelper,
    configure: Configure,  # noqa: F811
) -> None:
    from tests.tasks import shop

    configure(2)
    groups = [group_in_shard(shard, 2) for shard in range(2)]
    cancelled = [shop.charge.using(group=group).enqueue(17) for group in groups]
    kept = shop.note.enqueue("text")

    assert run_cli("cancel-topic", shop.charge.module_path).code != 0  # It needs confirmation.
    assert run_cli("cancel-topic", shop.charge.module_path, "--yes").code == 0
    job = run_job(helper)

    assert (job.state, job.total, job.done) == ("done", 2, 2)
    for result in cancelled:
        assert shop.charge.get_result(result.id).errors[-1].exception_class is TaskCancelled
    assert shop.note.get_result(kept.id).status == "READY"
    entries = [(entry.action, entry.count) for entry in helper.queue.audit_log()]
    assert entries == [("cancel", 2), ("cancel-topic", None)]


@pytest.mark.parametrize("command", ["cancel-topic", "purge"])
def test_bulk_cancellation_outlasts_a_long_dedup_window(
    helper: QueueHelper, settings: Any, command: str
) -> None:
    from tests.tasks import shop

    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | {"DEDUP_WINDOW": "7d"}}
    result = shop.note.using(dedup_key="key").enqueue("text")

    if command == "purge":
        assert run_cli("purge", "--all", "--yes").code == 0
    else:
        assert run_cli("cancel-topic", shop.note.module_path, "--yes").code == 0
        service = BulkJobService("worker")
        service.start("default", helper.queue.jobs()[0].id)
        wait_until(lambda: service.is_idle, "the job")

    prefix = helper.queue.prefix
    dedup_end = helper.client.pexpiretime(f"{prefix}:dedup:key")
    assert helper.client.pexpiretime(f"{prefix}:task:{result.id}") >= dedup_end > 0


def test_job_searches_a_deep_group_only_once(helper: QueueHelper) -> None:
    def perform(call: calls.ScriptCall[Any]) -> Any:
        scripts.append(call.script)
        return helper.queue.perform(call)

    scripts: list[str] = []
    publish_many(Outgoing("note" if n < 20 else "other", n, group="g") for n in range(4500))
    helper.queue.submit(BulkJob(kind="cancel", filter=HaltFilter(topic="note")))

    run_job(helper, perform)

    assert helper.queue.peek("g").depth == 4480
    assert scripts.count("cancel_message") == 20 + 2


def test_job_requires_a_topic_and_nothing_else() -> None:
    for selection in (HaltFilter(), HaltFilter(topic="note", error="timeout")):
        with pytest.raises(InvalidArgument, match="topic"):
            BulkJob(kind="cancel", filter=selection)
