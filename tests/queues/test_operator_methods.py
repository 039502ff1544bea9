"""Tests for the sync and async operator methods of `Queue`."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import redis

from groupqueue import get_queue
from groupqueue.exceptions import InvalidMessage, UnknownQueue
from groupqueue.queues import Queue
from groupqueue.transport.connections import get_async_transport, get_transport
from support.servers import wait_until
from tests.transport.shards import envelope
from tests.transport.table_cases import collect_failures

CallQueue = Callable[..., Awaitable[Any]]


@pytest.fixture(params=["sync", "async"])
async def call_queue(request: pytest.FixtureRequest, default_client: redis.Redis):
    """Call a method of the default queue by name, in its sync or async version."""
    queue = get_queue()

    async def call(name: str, *args: Any, **kwargs: Any) -> Any:
        if request.param == "async":
            return await getattr(queue, f"a{name}")(*args, **kwargs)
        return getattr(queue, name)(*args, **kwargs)

    yield call
    if request.param == "async":
        await get_async_transport().close()


async def test_group_can_be_paused_and_resumed(call_queue: CallQueue):
    get_transport().publish("group", b"1")

    assert await call_queue("pause", "group", "data fix") is True
    assert await call_queue("pause", "group") is False
    [held] = (await call_queue("snapshot")).held
    assert (held.group, held.state, held.held_reason) == ("group", "paused", "data fix")
    assert await call_queue("resume", "group") is True
    assert await call_queue("resume", "group") is False
    assert (await call_queue("snapshot")).held == ()


async def test_first_message_of_a_group_can_be_skipped(call_queue: CallQueue):
    first = get_transport().publish("group", b"1")
    second = get_transport().publish("group", b"2")

    assert await call_queue("skip", "group", second) == "moved"
    assert await call_queue("skip", "group", first) == "ok"
    lease = get_transport().claim("worker", 30)
    assert lease is not None
    assert await call_queue("skip", "group", second) == "leased"


async def test_invalid_group_is_rejected(call_queue: CallQueue):
    with collect_failures() as row:
        for group in ("", "x" * 513, None, 7):
            for name, *args in (("pause",), ("resume",), ("skip", "0" * 32)):
                with row(f"{name} {group}"), pytest.raises(InvalidMessage, match="group"):
                    await call_queue(name, group, *args)


async def test_snapshot_respects_limit(call_queue: CallQueue):
    get_transport().publish_envelopes([envelope(f"group-{n}", tier=n % 5) for n in range(230)])

    for limit in (1, 3, 200):
        assert len((await call_queue("snapshot", limit=limit)).waiting) == limit


def test_fail_fast_snapshot_does_not_leak_connections(default_client: redis.Redis):
    get_queue().snapshot()
    before = len(default_client.client_list())

    for _ in range(5):
        assert get_queue(fail_fast=True).snapshot().held == ()

    wait_until(lambda: len(default_client.client_list()) <= before, "no other connections")


def test_get_queue_raises_error_for_unknown_queue():
    with pytest.raises(UnknownQueue, match="nowhere"):
        get_queue("nowhere")


def test_async_methods_match_sync_signatures():
    methods = {name for name, _ in inspect.getmembers(Queue, callable) if name[0] != "_"}
    methods.discard("partial")  # Performs no I/O.
    sync = {name for name in methods if not inspect.iscoroutinefunction(getattr(Queue, name))}

    assert {f"a{name}" for name in sync} == methods - sync
    for name in sync - {"snapshot"}:
        assert inspect.signature(getattr(Queue, name)) == inspect.signature(
            getattr(Queue, f"a{name}")
        )
