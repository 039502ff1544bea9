"""Helpers for configuring shards and interrupting resharding."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
import redis

from groupqueue import get_queue
from groupqueue.core import calls
from groupqueue.core.operations.resharding import Resharding
from groupqueue.core.shard_layout import shard_hash
from groupqueue.transport.connections import get_transport
from support.servers import Server

Configure = Callable[..., None]


@pytest.fixture
def configure(settings: Any, default_server: Server, default_client: redis.Redis) -> Configure:
    """Return a function that sets SHARDS and other options on the default queue."""

    def configure(shards: int, **options: object) -> None:
        queue = {"CONNECTION": default_server.url, "SHARDS": shards, "TEST": {"PREFIX": "gq"}}
        settings.GROUPQUEUE = {"default": queue | options}

    configure(1)
    return configure


def group_in_shard(shard: int, of: int, stem: str = "group") -> str:
    """Return a group name that hashes to the given shard."""
    return next(name for n in range(1000) if shard_hash(name := f"{stem}-{n}") % of == shard)


def payloads(group: str) -> list[Any]:
    return [message.payload for message in get_queue().peek(group).messages]


def reshard(to: int, *, until: str = "") -> None:
    """Reshard the queue to `to` shards, with `allow_previous` enabled.

    If `until` is a script name, stop after the first call to that script. If `until` is "pause",
    stop the first time that resharding would sleep.
    """

    def perform(call: calls.ScriptCall[Any]) -> Any:
        reply = get_transport().perform(call)
        if call.script == until:
            raise InterruptedError
        return reply

    def pause(_seconds: float) -> None:
        assert until == "pause", "resharding waited unexpectedly"
        raise InterruptedError

    flow = Resharding(get_queue().shards, to, print).flow(allow_previous=True)
    with pytest.raises(InterruptedError) if until else contextlib.nullcontext():
        calls.run_flow(flow, perform, pause)
