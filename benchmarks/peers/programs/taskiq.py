"""Benchmark program for taskiq with a Redis stream and late acknowledgement."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import uvloop
from taskiq.acks import AcknowledgeType
from taskiq.api import run_receiver_task
from taskiq.serializers import ORJSONSerializer
from taskiq_redis import RedisStreamBroker

from benchmarks.peers import base_program

PREFETCH = 100
SETTINGS = (
    "RedisStreamBroker: the only broker with acknowledgements; reads 100 at a time",
    f"max_prefetch={PREFETCH}, max_async_tasks as the concurrency, acknowledged when executed",
    "uvloop, ORJSONSerializer, parameters not validated",
    "no result backend, logging at ERROR",
    "bulk publishing: a hundred kiq() awaited together; a bulk call is not supported",
)

# Start the consumer group at id 0, so that it always sees the whole backlog.
broker = RedisStreamBroker(base_program.job().url, consumer_id="0").with_serializer(
    ORJSONSerializer()
)


@broker.task(task_name="nothing")
async def noop(payload: Any) -> None:
    base_program.handle(payload)


async def publish() -> None:
    await broker.startup()
    if base_program.job().batch_size == 1:
        for _, payload in base_program.iter_messages():
            await noop.kiq(payload)
        return
    for messages in base_program.iter_batches():
        await asyncio.gather(*(noop.kiq(payload) for _, payload in messages))


async def work() -> None:
    logging.getLogger("taskiq").setLevel(logging.ERROR)
    await run_receiver_task(
        broker,
        max_async_tasks=base_program.job().concurrency,
        max_prefetch=PREFETCH,
        validate_params=False,
        ack_time=AcknowledgeType.WHEN_EXECUTED,
        run_startup=True,
    )


if __name__ == "__main__":
    base_program.run(
        publish=lambda: uvloop.run(publish()),
        work=lambda: uvloop.run(work()),
        settings=SETTINGS,
    )
