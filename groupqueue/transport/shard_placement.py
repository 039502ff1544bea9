"""Find out which cluster node serves which shards."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple, TypeVar

from groupqueue import conf
from groupqueue.core.calls import ScriptCall
from groupqueue.core.shard_layout import MAX_SHARDS
from groupqueue.exceptions import GroupQueueError, ServerUnavailable
from groupqueue.transport.connections import new_transport
from groupqueue.transport.driver.cluster_routing import Address, format_address
from groupqueue.transport.error_translation import ASK
from groupqueue.transport.redis import RedisTransport

T = TypeVar("T")


class Placement(NamedTuple):
    """The distribution of a queue's shards over the primaries of a cluster."""

    shards_by_primary: dict[str, list[int]]
    shards_needed: int | None
    """The smallest shard count that uses every primary, or None if there is no such count."""


def get_placement(queue: str) -> Placement | None:
    """Return the placement of a queue's shards, or None if the queue is not on a cluster."""
    shards = conf.get_config(queue).shards
    with closing(new_transport(queue, fail_fast=True)) as transport:
        if (cluster := transport.cluster) is None:
            return None
        transport.client_of(shards.prefix(0))  # Refreshes the slot map.
    owners = [cluster.primary(shards.prefix(shard)) for shard in range(MAX_SHARDS)]
    primaries = sorted(cluster.primaries())
    in_use = range(shards.layout.in_use)
    shards_by_primary = {
        format_address(node): [shard for shard in in_use if owners[shard] == node]
        for node in primaries
    }
    return Placement(shards_by_primary, _shards_needed(owners, primaries))


def is_on_known_node(queue: str) -> bool:
    """Return whether the queue is on a cluster whose slot map has been read."""
    try:
        with closing(new_transport(queue, fail_fast=True)) as transport:
            return bool(transport.cluster and transport.cluster.primaries())
    except GroupQueueError:
        return False


class FailedNodes:
    """Tracks unavailable nodes, so that each node times out only once in a series of reads."""

    def __init__(self) -> None:
        self._errors: dict[Address | None, str] = {}

    def perform(self, transport: RedisTransport, call: ScriptCall[T]) -> T:
        """Perform a call without waiting for a cluster failover.

        If the call's node has already failed, raise an error without contacting it again.
        """
        if reason := self._errors.get(transport.node_of(call.prefix)):
            raise ServerUnavailable(reason)
        try:
            return transport.perform(replace(call, fail_fast=True) if transport.cluster else call)
        except ServerUnavailable as error:
            if not _is_slot_migration(error):  # A migration leaves the node's other slots usable.
                self._errors[transport.node_of(call.prefix)] = str(error)
            raise


def _shards_needed(owners: Sequence[Address | None], primaries: Sequence[Address]) -> int | None:
    """Return `Placement.shards_needed`, given the primary of every possible shard."""
    if not set(primaries) <= set(owners):
        return None
    first_shards = [owners.index(primary) for primary in primaries]
    return max(first_shards, default=0) + 1


def _is_slot_migration(error: BaseException | None) -> bool:
    """Return whether an error or any of its causes is a cluster's ASK redirect."""
    if error is None:
        return False
    return isinstance(error, ASK) or _is_slot_migration(error.__cause__)
