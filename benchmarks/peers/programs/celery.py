"""Benchmark program for Celery with the Redis broker and late acknowledgement."""

from __future__ import annotations

from celery import Celery

from benchmarks.peers import base_program

SETTINGS = (
    "task_acks_late: acknowledged after handling",
    "worker_prefetch_multiplier=128, as the optimizing guide advises for many short tasks",
    "pool solo at concurrency 1; threads at 16, all in one process: gevent was slower",
    "task_ignore_result, no result backend, events off, rate limits disabled",
    "--without-gossip --without-mingle --without-heartbeat, logging at ERROR",
    "bulk publishing: apply_async with one shared producer",
)

app = Celery("peers", broker=base_program.job().url)
app.conf.update(
    broker_connection_retry_on_startup=True,
    task_acks_late=True,
    task_ignore_result=True,
    task_track_started=False,
    worker_disable_rate_limits=True,
    worker_prefetch_multiplier=128,
    worker_send_task_events=False,
)
noop = app.task(name="nothing")(base_program.handle)


def publish() -> None:
    if base_program.job().batch_size == 1:
        for _, payload in base_program.iter_messages():
            noop.delay(payload)
        return
    with app.producer_pool.acquire(block=True) as producer:
        for messages in base_program.iter_batches():
            for _, payload in messages:
                noop.apply_async((payload,), producer=producer)


def work() -> None:
    concurrency = base_program.job().concurrency
    pool = "solo" if concurrency == 1 else "threads"
    app.worker_main(
        [
            "worker",
            f"--pool={pool}",
            f"--concurrency={concurrency}",
            "--loglevel=ERROR",
            "--without-gossip",
            "--without-mingle",
            "--without-heartbeat",
        ]
    )


if __name__ == "__main__":
    base_program.run(publish=publish, work=work, settings=SETTINGS)
