"""Benchmark program for SAQ, an asyncio job queue."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import orjson
import uvloop
from saq import Queue, Worker

from benchmarks.peers import base_program

SETTINGS = (
    "uvloop, orjson as dump and load",
    "ttl=-1: finished jobs are not kept",
    "logging at ERROR",
    "bulk publishing: a hundred enqueues awaited together; a bulk call is not supported",
)


async def noop(_: Any, *, payload: Any) -> None:
    base_program.handle(payload)


async def publish() -> None:
    queue = _queue()
    await queue.connect()
    if base_program.job().batch_size == 1:
        for _, payload in base_program.iter_messages():
            await queue.enqueue("noop", payload=payload, ttl=-1)
        return
    for messages in base_program.iter_batches():
        await asyncio.gather(
            *(queue.enqueue("noop", payload=payload, ttl=-1) for _, payload in messages)
        )


async def work() -> None:
    logging.getLogger("saq").setLevel(logging.ERROR)
    queue = _queue()
    await queue.connect()
    worker = Worker(queue, functions=[noop], concurrency=base_program.job().concurrency)
    await worker.start()


def _queue() -> Queue:
    return Queue.from_url(base_program.job().url, dump=orjson.dumps, load=orjson.loads)


if __name__ == "__main__":
    base_program.run(
        publish=lambda: uvloop.run(publish()),
        work=lambda: uvloop.run(work()),
        settings=SETTINGS,
    )
