"""What does a queue remember of messages and files that were published?

All of these raise ServerUnavailable or another error of the server.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from groupqueue.conf import get_config
from groupqueue.core.calls import encode_name, run_flow
from groupqueue.core.messages import Outgoing
from groupqueue.transport.connections import get_transport
from groupqueue.transport.errors import ANY, translated

# A note is the dedup key of no message: it has zeros in place of an id.
_NO_MESSAGE = "0" * 32


def count_duplicates(queue: str, messages: Sequence[Outgoing]) -> int:
    """Return how many of these messages have a dedup key that is in use."""
    shards = get_config(queue).shards
    layout = run_flow(shards.learn(), get_transport(queue).perform, time.sleep)
    shards.refuse_while_changing("comparing with what was published")
    names: dict[int, list[str]] = {}
    for each in messages:
        if key := each.dedup_key:
            # See parse_message in lua/publish/_append.lua; a message has one of the two at most.
            both = (key, f"{key}\udcff{each.group or ''}")
            names.setdefault(layout.shard_of(each.group or key), []).extend(both)
    return sum(len(_values(queue, those, shard)) for shard, those in names.items())


def save_checkpoint(queue: str, name: str, text: str, *, seconds: float) -> None:
    """Remember a short text for a while."""
    transport, kept_ms = get_transport(queue), max(1, round(seconds * 1000))
    try:
        client = transport.client_of(transport.prefix)
        client.set(f"{transport.prefix}:dedup:{name}", _NO_MESSAGE + text, px=kept_ms)
    except ANY as error:
        raise translated(error) from error


def get_checkpoints(queue: str, names: Sequence[str]) -> list[str]:
    """Return the texts that are remembered under any of these names."""
    return [value.decode().removeprefix(_NO_MESSAGE) for value in _values(queue, names)]


def _values(queue: str, names: Sequence[str], shard: int = 0) -> list[bytes]:
    prefix = get_config(queue).shards.prefix(shard)
    keys = [encode_name(f"{prefix}:dedup:{name}") for name in names]
    try:
        found: Any = get_transport(queue).client_of(prefix).mget(keys) if keys else []
    except ANY as error:
        raise translated(error) from error
    return [value for value in found if value is not None]
