"""Make a node fail, and observe how calls retry and wait."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import redis

from support.clusters import send_command
from support.servers import Server


@contextmanager
def frozen(server: Server) -> Iterator[None]:
    """Suspend a server."""
    server.pause()
    try:
        yield
    finally:
        server.resume()


@contextmanager
def rejecting_writes(server: Server) -> Iterator[None]:
    """Make a server reject writes, which is faster than stopping and restarting it."""
    send_command(server, "CONFIG", "SET", "min-replicas-to-write", 1)
    try:
        yield
    finally:
        send_command(server, "CONFIG", "SET", "min-replicas-to-write", 0)


def count_waits(server: Server) -> int:
    """Return the number of WAIT commands that a server has run since the previous check."""
    with redis.Redis.from_url(server.url) as client:
        count = client.info("commandstats").get("cmdstat_wait", {"calls": 0})["calls"]
        client.config_resetstat()
    return count


async def call_async(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a sync or async method without blocking the event loop."""
    if inspect.iscoroutinefunction(method):
        return await method(*args, **kwargs)
    return await asyncio.to_thread(method, *args, **kwargs)


def on_retry(transport: Any, callback: Callable[[], object]) -> None:
    """Run `callback` whenever the first attempt of a call fails."""
    retry_flow = transport._retry_flow
    transport._retry_flow = lambda *args: (callback(), retry_flow(*args))[1]
