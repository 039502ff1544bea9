"""Benchmark program for Huey, which removes a message from Redis before handling it."""

from __future__ import annotations

import logging

from huey import RedisHuey

from benchmarks.peers import base_program

SETTINGS = (
    "RedisHuey with blocking reads and results=False",
    "threads, as many as the concurrency: greenlets were slower",
    "no periodic tasks, no health checks of the threads",
    "logging at ERROR",
    "bulk publishing: not supported",
)

huey = RedisHuey("peers", url=base_program.job().url, results=False, blocking=True)
noop = huey.task(name="nothing")(base_program.handle)


def publish() -> None:
    for _, payload in base_program.iter_messages():
        noop(payload)


def work() -> None:
    logging.getLogger("huey").setLevel(logging.ERROR)
    huey.create_consumer(
        workers=base_program.job().concurrency,
        worker_type="thread",
        periodic=False,
        check_worker_health=False,
    ).run()


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
