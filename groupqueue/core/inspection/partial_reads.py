"""Run an operation on every shard of a queue, optionally skipping the unavailable ones."""

from __future__ import annotations

from typing import TypeVar

from groupqueue.core.calls import Flow, ScriptCall
from groupqueue.core.shard_router import ShardOperation, Shards
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import ServerUnavailable

T = TypeVar("T")

SkippedShards = dict[int, ServerUnavailable]
"""The shards that are missing from a result, each with its error."""


def read_shards(
    shards: Shards, operation: ShardOperation[T], skipped: SkippedShards | None
) -> Flow[dict[int, T]]:
    """Return each shard's result by shard number.

    Args:
        shards: The queue's shards.
        operation: Builds the call or flow that reads one shard.
        skipped: Collects the unavailable shards. If it is None, all shards must respond.

    Raises:
        ServerUnavailable: If all shards are unavailable. If `skipped` is None, a single
            unavailable shard also raises this error.
    """
    if skipped is None:
        return dict(enumerate((yield from shards.each(operation))))
    results: dict[int, T] = {}
    shard = 0
    while shard < shards.layout.in_use:  # Any call may update the layout.
        if shard not in skipped:
            try:
                results[shard] = yield from shards.at(shard, operation)
            except ServerUnavailable as error:
                skipped[shard] = error
        shard += 1
    if not results:
        raise skipped[0]
    return results


def run_unless_resharding(
    shards: Shards,
    description: str,
    operation: ShardOperation[T],
    skipped: SkippedShards | None = None,
) -> Flow[dict[int, T]]:
    """Run an operation on every shard. Raise ServerUnavailable during resharding."""

    def guarded(prefix: str) -> ScriptCall[T] | Flow[T]:
        shards.check_not_resharding(description)
        return operation(prefix)

    if shards.layout.is_changing:
        # Resharding may have finished since the last call.
        yield from shards.refresh_layout()
    # A rejection during resharding must not be recorded as an unavailable shard.
    failed = None if skipped is None else dict(skipped)
    results = yield from read_shards(shards, guarded, failed)
    if failed and skipped is not None:
        shards.check_not_resharding(description)
        skipped.update(failed)
    return results


def describe_skipped(skipped: SkippedShards) -> str:
    """Return a line that lists the unavailable shards and the error from the first of them."""
    numbers = ", ".join(map(str, sorted(skipped)))
    return printable(f"partial result; unavailable shards: {numbers} ({skipped[min(skipped)]})")


def skipped_to_dict(skipped: SkippedShards) -> dict[str, object]:
    """Return the JSON fields that mark a result as partial."""
    return {"partial": True, "unavailable_shards": sorted(skipped)}
