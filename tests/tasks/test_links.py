"""Tests for duplicate tasks and their links. test_statuses.py covers what their ids report."""

from __future__ import annotations

import datetime
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest
import redis
from django.utils import timezone

from groupqueue import Reject, get_queue
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.exceptions import DedupConflict
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.outbox.senders.commit import CommitSender
from groupqueue.publishing import encoding
from groupqueue.tasks import cancel
from groupqueue.testing import run_until_empty
from tests.durable.conftest import relay
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, configure, group_in_shard, reshard  # noqa: F401
from tests.tasks import shop
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import enqueue_twice

pytestmark = [pytest.mark.usefixtures("default_client"), pytest.mark.django_db(transaction=True)]

DAY_SECONDS = 86_400


def get_link_key(message_id: str) -> str:
    return f"{get_queue().prefix}:task:{message_id}"


def send_heartbeat() -> None:
    queue = get_queue()
    queue.perform(calls.worker.heartbeat(queue.prefix, "worker", {"pid": 1}, retention_ms=9000))


@pytest.mark.parametrize("option", ["group=None", "group='group'", "concurrency=2"])
def test_link_outlasts_a_halt_and_then_expires_with_the_result(
    define: Define, default_client: redis.Redis, option: str
) -> None:
    source = f"""
        @task({option}, on_exhausted="halt", result_retention=600)
        def job():
            if errors: raise errors.pop()
    """
    key = get_link_key(enqueue_twice(define(source, errors=[Reject()]).job))
    send_heartbeat()
    [failure] = run_until_empty(raise_errors=False).failures
    send_heartbeat()
    assert default_client.ttl(key) > 29 * DAY_SECONDS
    assert not get_queue().check_integrity().faults

    get_queue().resume(failure.group)
    run_until_empty()
    send_heartbeat()

    assert 0 < default_client.ttl(key) <= 600
    assert not default_client.keys("*:links")


def test_new_links_expire_earlier_ones_without_a_worker(default_client: redis.Redis) -> None:
    shop.charge.using(dedup_key="key").enqueue(17)
    run_until_empty()

    ids = [enqueue_twice(shop.charge, 17) for _ in range(5)]

    assert all(0 < default_client.ttl(get_link_key(item)) <= DAY_SECONDS for item in ids[:-1])


@pytest.mark.parametrize("has_outbox", [False, True])
def test_only_ids_that_can_be_looked_up_are_linked(
    configure: Configure,  # noqa: F811
    define: Define,
    default_client: redis.Redis,
    *,
    has_outbox: bool,
) -> None:
    configure(1, OUTBOX=has_outbox)

    ids = {shop.charge.using(dedup_key="other").enqueue(17).id for _ in range(2)}
    enqueue_twice(define("@task(result_retention=0)\ndef job(): pass").job)

    assert len(ids) == 1
    assert not default_client.keys("*:task:*")


def test_long_chain_is_followed_and_shortened(default_client: redis.Redis) -> None:
    survivor = shop.charge.enqueue(17, 250)
    duplicate = enqueue_twice(shop.charge, 17)
    chain = [default_client.hget(get_link_key(duplicate), "link").decode()]
    chain += [*(new_id() for _ in range(1001)), survivor.id]
    with default_client.pipeline() as pipeline:
        for source, target in pairwise(chain):
            pipeline.hset(get_link_key(source), mapping={"link": target, "kind": "superseded"})
        pipeline.execute()

    send_heartbeat()

    assert default_client.hget(get_link_key(duplicate), "link").decode() in chain[1:]
    assert not cancel(duplicate)
    result = shop.charge.get_result(duplicate)
    assert (result.id, result.status, result.args) == (duplicate, "READY", [17, 250])


def test_links_move_with_their_targets(configure: Configure) -> None:  # noqa: F811
    configure(3)
    links = [
        (task, number, enqueue_twice(task, number, key=f"key-{number}"))
        for task in (shop.charge, shop.note)
        for number in range(6)
    ]

    reshard(1)

    for task, number, duplicate in links:
        assert task.get_result(duplicate).args == [number]


@pytest.mark.parametrize("step", ["mark_migrating", "seal", "unpack"])
@pytest.mark.parametrize("is_durable", [False, True])
def test_links_from_before_and_during_resharding_expire_with_their_targets(
    configure: Configure,  # noqa: F811
    define: Define,
    default_client: redis.Redis,
    step: str,
    *,
    is_durable: bool,
) -> None:
    configure(2, OUTBOX=is_durable, DURABLE=is_durable)
    job = define("@task(result_retention=600)\ndef job(): pass").job
    name = group_in_shard(1, of=2)
    tasks = [job.using(group=name), job]
    ids = [enqueue_twice(task, key=name) for task in tasks]

    reshard(1, until=step)
    ids += [enqueue_twice(task, key=name) for task in tasks]
    reshard(1)
    send_heartbeat()

    assert all(default_client.ttl(get_link_key(item)) > DAY_SECONDS for item in ids)
    assert run_until_empty().processed == 2
    send_heartbeat()
    assert {job.get_result(item).status for item in ids} == {"SUCCESSFUL"}
    assert all(0 < default_client.ttl(get_link_key(item)) <= 600 for item in ids)


def test_link_is_not_expired_while_its_target_migrates(default_client: redis.Redis) -> None:
    key = get_link_key(enqueue_twice(shop.charge, 17))
    default_client.set(f"{get_queue().prefix}:layout", "2 2 1 moving")
    default_client.delete(*default_client.keys("*:result:*"))  # Records migrate before links.

    send_heartbeat()

    assert default_client.ttl(key) > DAY_SECONDS


def test_link_moves_with_an_original_in_another_group(
    configure: Configure,  # noqa: F811
    default_client: redis.Redis,
) -> None:
    configure(1, DEDUP_BY="key")
    shop.note.using(group=group_in_shard(0, of=2), dedup_key="key").enqueue(1)
    duplicate = enqueue_twice(shop.note.using(group=group_in_shard(1, of=2)), 2)

    reshard(2)

    assert default_client.exists(get_link_key(duplicate))


@pytest.mark.parametrize("sender", ["publisher", "commit", "relay"])
def test_key_that_an_earlier_release_stored_with_the_due_time_matches(
    configure: Configure,  # noqa: F811
    sender: str,
) -> None:
    configure(1, OUTBOX=sender != "publisher")
    run_after = timezone.now() + datetime.timedelta(hours=1)
    task = shop.charge.using(dedup_key="key", run_after=run_after)
    with mock.patch.object(encoding, "_get_compared_payload", lambda message: message.payload):
        task.enqueue(17)

    if sender == "relay":
        with mock.patch.object(CommitSender, "send", return_value={}):
            duplicate = task.enqueue(17)
        relay()
    else:
        duplicate = task.enqueue(17)

    assert task.get_result(duplicate.id).status == "READY"
    assert not OutgoingMessage.objects.exists()


def test_due_time_is_not_content(configure: Configure) -> None:  # noqa: F811
    configure(1, OUTBOX=True)
    times = [timezone.now() + datetime.timedelta(hours=hours) for hours in (1, 2, 3)]

    results = [
        shop.charge.using(dedup_key="key", run_after=at).enqueue(17) for at in (*times, None)
    ]

    assert len({result.id for result in results}) == 1
    assert shop.charge.get_result(results[-1].id).task.run_after == times[0]
    assert not OutgoingMessage.objects.exists()


@pytest.mark.parametrize("task", [shop.charge, shop.note], ids=["grouped", "ungrouped"])
def test_rejected_task_has_failed(configure: Configure, task: Any) -> None:  # noqa: F811
    configure(1, OUTBOX=True)
    task = task.using(dedup_key="key", run_after=timezone.now() + datetime.timedelta(hours=1))
    task.enqueue(1)

    result = task.get_result(task.enqueue(2).id)

    assert (result.status, result.args) == ("FAILED", [2])
    assert result.errors[-1].exception_class is DedupConflict


def test_message_command_names_the_original_of_a_duplicate(define: Define) -> None:
    duplicate_id = enqueue_twice(define("@task(group='group')\ndef job(): pass").job)
    [original] = get_queue().peek("group").messages

    document = run_cli("message", duplicate_id, "--json").document

    assert (document["state"], document["replaced_by"]) == ("duplicate", original.id)
