"""Estimate the backlog of each topic from a sample of bounded size."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.partial_reads import SkippedShards, read_shards
from groupqueue.core.inspection.stored_messages import decode_message
from groupqueue.core.shard_router import Shards

SAMPLE_SIZE, MIN_SHARD_SAMPLE_SIZE = 500, 20
MAX_SAMPLED_PER_CALL = 250


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicBacklog:
    """The estimated backlog of a topic or task.

    Attributes:
        topic: The topic. Empty for messages that cannot be decoded.
        name: A task's dotted path, otherwise the topic.
        messages: Estimated number of messages in groups, including those being handled.
    """

    topic: str
    name: str
    messages: int


def estimate_backlog(
    shards: Shards, codec: Codec, skipped: SkippedShards | None
) -> Flow[tuple[TopicBacklog, ...]]:
    """Sample each shard and return the estimates, largest first."""
    size = max(MIN_SHARD_SAMPLE_SIZE, SAMPLE_SIZE // shards.layout.in_use)
    sample_count = math.ceil(size / MAX_SAMPLED_PER_CALL)

    def sample(prefix: str) -> Flow[list[Any]]:
        parts = []
        for seed in range(sample_count):
            parts += yield calls.inspection.sample(prefix, size // sample_count, seed)
        return parts

    replies = yield from read_shards(shards, sample, skipped)
    totals: defaultdict[tuple[str, str], float] = defaultdict(float)
    for reply in replies.values():
        for messages, rows in reply:
            total_weight = sum(rows[::2]) * sample_count  # Each sample represents all messages.
            for weight, element in zip(rows[::2], rows[1::2], strict=True):
                message = decode_message(element, codec)
                totals[message.topic, message.name] += messages * weight / total_weight
    return tuple(
        TopicBacklog(topic=topic, name=name, messages=max(1, round(messages)))
        for (topic, name), messages in sorted(totals.items(), key=lambda item: (-item[1], item[0]))
    )
