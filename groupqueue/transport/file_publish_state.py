"""Look up dedup keys, and store the bookmarks that `publish --file` uses.

These functions raise ServerUnavailable if Redis cannot be reached.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from groupqueue.conf import get_config
from groupqueue.core.calls.common import encode_name
from groupqueue.core.messages import Outgoing
from groupqueue.transport.connections import get_transport
from groupqueue.transport.error_translation import DRIVER_ERRORS, translate_error
from groupqueue.transport.flows import perform_flow

# A bookmark is stored as a dedup key, with zeros in place of the message id.
_NO_MESSAGE = "0" * 32


def count_duplicates(queue: str, messages: Sequence[Outgoing]) -> int:
    """Return how many of these messages have a dedup key that is in use."""
    shards = get_config(queue).shards
    layout = perform_flow(shards.refresh_layout(), get_transport(queue).perform)
    shards.check_not_resharding("checking for duplicates")
    names: dict[int, list[str]] = {}
    for message in messages:
        if key := message.dedup_key:
            # See parse_messages in lua/publish/_options.lua; at most one of the two keys exists.
            candidates = (key, f"{key}\udcff{message.group or ''}")
            names.setdefault(layout.shard_of(message.group or key), []).extend(candidates)
    return sum(len(_get_values(queue, keys, shard)) for shard, keys in names.items())


def save_bookmark(queue: str, name: str, text: str, *, seconds: float) -> None:
    """Store a bookmark that expires after `seconds`."""
    transport, ttl_ms = get_transport(queue), max(1, round(seconds * 1000))
    try:
        client = transport.client_of(transport.prefix)
        client.set(f"{transport.prefix}:dedup:{name}", _NO_MESSAGE + text, px=ttl_ms)
    except DRIVER_ERRORS as error:
        raise translate_error(error) from error


def get_bookmarks(queue: str, names: Sequence[str]) -> list[str]:
    """Return the bookmarks stored under any of these names."""
    return [value.decode().removeprefix(_NO_MESSAGE) for value in _get_values(queue, names)]


def _get_values(queue: str, names: Sequence[str], shard: int = 0) -> list[bytes]:
    prefix = get_config(queue).shards.prefix(shard)
    keys = [encode_name(f"{prefix}:dedup:{name}") for name in names]
    try:
        values: Any = get_transport(queue).client_of(prefix).mget(keys) if keys else []
    except DRIVER_ERRORS as error:
        raise translate_error(error) from error
    return [value for value in values if value is not None]
