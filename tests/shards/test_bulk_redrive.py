"""Tests that redrive options behave the same in the foreground and in a background job."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from groupqueue import BulkJob, DeadLetterFilter, Outgoing, get_queue, publish, publish_many
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.operations import bulk_runner
from groupqueue.core.operations.bulk_jobs import encode_job
from groupqueue.core.operations.foreground_bulk_runner import process_dead_letters
from groupqueue.exceptions import InvalidArgument, ServerUnavailable, WrongKeyType
from groupqueue.transport.connections import get_transport
from tests.shards.conftest import Configure, group_in_shard, payloads, reshard

FIRST, SECOND = group_in_shard(0, 2), group_in_shard(1, 2)
REDRIVE = BulkJob(kind="redrive", filter=DeadLetterFilter())
Sleep = Callable[[float], object]


@pytest.fixture(autouse=True)
def _two_shards(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(2)
    monkeypatch.setattr(bulk_runner, "MAX_TRACKING_SECONDS", 0)


def create_dead_letters(group: str, count: int) -> None:
    publish_many([Outgoing("t", number, group=group) for number in range(count)])
    shards, perform = get_queue().shards, get_transport().perform
    prefix = shards.prefix(shards.layout.shard_of(group))
    while lease := perform(calls.worker.claim(prefix, "worker", visibility_ms=60_000)):
        perform(calls.worker.settle(prefix, Settlement.dead(lease, "test")))


def run_foreground(job: BulkJob, sleep: Sleep) -> int:
    flow = process_dead_letters(
        get_queue().shards,
        JSONCodec(),
        "redrive",
        job.filter,
        to_tail=job.to_tail,
        per_second=job.per_second,
    )
    return calls.run_flow(flow, get_transport().perform, sleep)


def run_background(job: BulkJob, sleep: Sleep) -> int:
    queue = get_queue()
    flow = bulk_runner.run_job(queue.shards, JSONCodec(), queue.submit(job), "worker")
    calls.run_flow(flow, get_transport().perform, sleep)
    return queue.jobs()[0].done


@pytest.mark.parametrize("run", [run_foreground, run_background])
@pytest.mark.parametrize("to_tail", [False, True])
@pytest.mark.parametrize("per_second", [None, 10])
def test_redrive_preserves_order_and_respects_rate_limit(
    run: Callable[[BulkJob, Sleep], int], per_second: int | None, *, to_tail: bool
) -> None:
    counts, queue = {FIRST: 120, SECOND: 10}, get_queue()
    for group, count in counts.items():
        create_dead_letters(group, count)
        publish("t", "waiting", group=group)
    delays: list[float] = []

    assert run(replace(REDRIVE, to_tail=to_tail, per_second=per_second), delays.append) == 130

    for group, count in counts.items():
        expected = ["waiting", *range(count)] if to_tail else [*range(count), "waiting"]
        assert [message.payload for message in queue.peek(group, limit=200).messages] == expected
        assert queue.explain(group).state == "due"
    # Unlike a foreground redrive, a background job sleeps after its last step.
    assert sum(delays) == (12 + (run is run_background) if per_second else 0)
    if to_tail and per_second:
        assert set(delays) == {1}


def test_failed_step_does_not_reorder_group(monkeypatch: pytest.MonkeyPatch) -> None:
    create_dead_letters(FIRST, 3)
    create_dead_letters(SECOND, 2)
    perform, errors = get_transport().perform, [WrongKeyType("boom")]

    def fail_first_redrive(call: calls.ScriptCall[Any]) -> Any:
        if call.script == "redrive" and errors:
            raise errors.pop()
        return perform(call)

    monkeypatch.setattr(get_transport(), "perform", fail_first_redrive)

    assert run_background(replace(REDRIVE, to_tail=True, per_second=1), lambda _: None) == 2
    assert (payloads(FIRST), payloads(SECOND)) == ([], [0, 1])
    assert get_queue().jobs()[0].failed == 3


def test_resharding_aborts_foreground_redrive() -> None:
    create_dead_letters(SECOND, 3)

    with pytest.raises(ServerUnavailable, match="resharded"):
        run_foreground(replace(REDRIVE, to_tail=True, per_second=1), lambda _: reshard(1))

    assert get_queue().redrive(to_tail=True, per_second=1000) == 2
    assert payloads(SECOND) == [0, 1, 2]


def test_redrive_job_with_default_options_is_stored_in_the_old_format() -> None:
    stored = {
        "kind": "redrive",
        "wanted": {"entries": []},
        "per_second": None,
        "who": "",
        "why": "",
    }
    queue = get_queue()
    queue.run(
        queue.shards.at(
            0, lambda prefix: calls.operations.submit_job(prefix, "old", json.dumps(stored))
        )
    )

    assert queue.jobs()[0].request == REDRIVE
    assert json.loads(encode_job(REDRIVE)) == stored


async def test_invalid_options_are_rejected() -> None:
    with pytest.raises(InvalidArgument, match="to_tail"):
        BulkJob(kind="drop", filter=DeadLetterFilter(), to_tail=True)
    with pytest.raises(InvalidArgument, match="per_second"):
        get_queue().redrive(per_second=0)
    with pytest.raises(InvalidArgument, match="per_second"):
        await get_queue().aredrive(per_second=0)
