"""Delete the keys that test runs leave on a shared Redis server."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator
from typing import Any

import redis

from groupqueue import conf
from groupqueue.common import key_prefix_for_tests
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport import connections
from groupqueue.transport.driver.client_cloning import clone_client
from groupqueue.transport.driver.cluster_routing import Cluster
from groupqueue.transport.error_translation import DRIVER_ERRORS
from groupqueue.transport.redis import RedisTransport

# Limits the scan of a database with millions of keys.
SCAN_TIMEOUT_SECONDS = 10.0


def clear() -> None:
    """Delete the Redis keys left by this test run and by earlier runs that were killed.

    In a parallel run, the main process cleans up the servers named in the settings. Errors are
    ignored, so that they don't affect the test result.
    """
    _delete_rows()
    if key_prefix_for_tests.is_parallel():
        with contextlib.suppress(Exception):
            _clear_overridden_servers()
        return
    with contextlib.suppress(Exception):
        _register_servers(key_prefix_for_tests.recorded_servers())
    for (_, prefix), client in list(connections.used_in_tests.items()):
        with contextlib.suppress(Exception):
            _clear(client, prefix)
    key_prefix_for_tests.clear_recorded_servers()


def reset_queues() -> None:
    """Delete this process's test keys and rows for the queues that are reset between tests."""
    if not (run := key_prefix_for_tests.current()):
        return
    _delete_rows(is_reset=True)  # Or else their messages would be sent again.
    known = {location for location, _ in connections.used_in_tests}
    if others := key_prefix_for_tests.recorded_servers() - known:  # Used only by subprocesses.
        _register_servers(others)
    for (_, prefix), client in list(connections.used_in_tests.items()):
        # An earlier test may have stopped its own server.
        with contextlib.suppress(redis.ConnectionError, ServerUnavailable):
            _clear(client, prefix, run)


def _delete_rows(*, is_reset: bool = False) -> None:
    for cleanup, queue in list(key_prefix_for_tests.row_cleanups.items()):
        if is_reset and not conf.resets_between_tests(queue):
            continue
        # The test framework may forbid queries at the moment, or the tables may be missing.
        with contextlib.suppress(Exception):
            if cleanup():
                del key_prefix_for_tests.row_cleanups[cleanup]


def _clear_overridden_servers() -> None:
    """Delete test keys from the servers that were only configured through overridden settings."""
    for queue in conf.configured_queues():
        prefix = conf.get_config(queue).prefix.partition(":")[0]
        connections.used_in_tests.pop((connections.location(queue), prefix), None)
    for (_, prefix), client in list(connections.used_in_tests.items()):
        _clear(client, prefix)


def _register_servers(locations: set[str]) -> None:
    for queue in conf.configured_queues():
        with contextlib.suppress(Exception):
            if connections.location(queue) in locations:
                connections.new_transport(queue).close()  # Adds the server to `used_in_tests`.


def _clear(client: redis.Redis | Cluster, prefix: str, run: str = "") -> None:
    if not isinstance(client, Cluster):
        _clear_server(client, prefix, run)
        return
    with contextlib.closing(RedisTransport(client, prefix, fail_fast=True)) as transport:
        transport.client_of(prefix)  # Refreshes the slot map.
    for address in client.primaries():
        with contextlib.suppress(*DRIVER_ERRORS):
            _clear_server(client.client_at(address), prefix, run)


def _clear_server(client: redis.Redis, prefix: str, run: str) -> None:
    clone = clone_client(client, fail_fast=not run)
    try:
        for keys in _scan_stale_keys(clone, prefix, run):
            # Delete one shard at a time, because a cluster rejects cross-slot commands.
            for _, shard_keys in itertools.groupby(
                sorted(keys), lambda key: key.partition(b"}")[0]
            ):
                clone.unlink(*shard_keys)
    finally:
        clone.connection_pool.disconnect()


def _scan_stale_keys(client: Any, prefix: str, run: str) -> Iterator[list[bytes]]:
    """Yield the keys of one test run, or else of all finished runs, one page at a time."""
    deadline = time.monotonic() + SCAN_TIMEOUT_SECONDS
    cursor = None
    while cursor != 0 and (run or time.monotonic() < deadline):
        cursor, keys = client.scan(cursor or 0, match=f"{prefix}:test-*", count=5000)
        stale = [key for key in keys if _is_stale(key.decode(errors="replace"), run)]
        if stale:
            yield stale


def _is_stale(key: str, run: str) -> bool:
    # A test key starts with prefix:run:{queue:shard}.
    key_run = key.split(":")[1]
    if not run:
        return key_prefix_for_tests.is_finished_run(key_run)
    queue = key.partition("{")[2].partition(":")[0]
    return key_run == run and conf.resets_between_tests(queue)
