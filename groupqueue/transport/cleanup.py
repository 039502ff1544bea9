"""How is a Redis that others use rid of what tests have left there?"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator
from typing import Any

import redis

from groupqueue import conf, key_isolation
from groupqueue.transport import connections
from groupqueue.transport.driver.clients import own_client
from groupqueue.transport.driver.clusters import Cluster
from groupqueue.transport.errors import ANY
from groupqueue.transport.redis import RedisTransport

# How long it may take in a database with many millions of keys.
LONGEST_SECONDS = 10.0


def clear() -> None:
    """Delete the keys of this run from the servers that it has used, and those of killed runs.

    A parallel process of a run leaves to the first one what that one finds by its settings. Raises
    nothing: the tests are over, and have their result.
    """
    if key_isolation.is_parallel():
        with contextlib.suppress(Exception):
            _clear_what_only_this_process_reaches()
        return
    with contextlib.suppress(Exception):
        _use_what_other_processes_used(key_isolation.recorded_servers())
    for (_, prefix), client in list(connections.used_in_tests.items()):
        with contextlib.suppress(Exception):
            _clear(client, prefix)
    key_isolation.clear_recorded_servers()


def _clear_what_only_this_process_reaches() -> None:
    """Delete what tests have published while they had settings of their own."""
    for queue in conf.configured_queues():
        prefix = conf.get_config(queue).prefix.partition(":")[0]
        connections.used_in_tests.pop((connections.location(queue), prefix), None)
    for (_, prefix), client in list(connections.used_in_tests.items()):
        _clear(client, prefix)


def _use_what_other_processes_used(places: set[str]) -> None:
    for queue in conf.configured_queues():
        with contextlib.suppress(Exception):
            if connections.location(queue) in places:
                connections.new_transport(queue).close()  # This notes it in `used_in_tests`.


def _clear(client: redis.Redis | Cluster, prefix: str) -> None:
    if not isinstance(client, Cluster):
        _clear_server(client, prefix)
        return
    with contextlib.closing(RedisTransport(client, prefix, patient=False)) as transport:
        transport.client_of(prefix)  # This asks for all primaries.
    for address in client.primaries():
        with contextlib.suppress(*ANY):
            _clear_server(client.client_at(address), prefix)


def _clear_server(client: redis.Redis, prefix: str) -> None:
    own = own_client(client, patient=False)
    try:
        for keys in _left(own, prefix):
            # Shard by shard: a node of a cluster takes the keys of one slot at a time.
            for _, of_shard in itertools.groupby(sorted(keys), lambda key: key.partition(b"}")[0]):
                own.unlink(*of_shard)
    finally:
        own.connection_pool.disconnect()


def _left(client: Any, prefix: str) -> Iterator[list[bytes]]:
    """Find keys that may go, a page at a time."""
    until = time.monotonic() + LONGEST_SECONDS
    cursor = None
    while cursor != 0 and time.monotonic() < until:
        cursor, keys = client.scan(cursor or 0, match=f"{prefix}:test-*", count=5000)
        if gone := [key for key in keys if key_isolation.is_finished_run(_run_of(key))]:
            yield gone


def _run_of(key: bytes) -> str:
    return key.decode(errors="replace").split(":")[1]
