"""One handler of each supported type. Each writes its payload to the current tenant's schema."""

from __future__ import annotations

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection

from groupqueue import Delivery, apublish, handler, publish
from tests.worker.process_config import load_config

[QUEUE] = load_config().queues


def write(text: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO notes (text) VALUES (%s)", [text])


@handler("plain")
def plain(delivery: Delivery) -> None:
    write(delivery.payload)


@handler("batch", batch=10)
def batch(deliveries: list[Delivery]) -> None:
    for delivery in deliveries:
        write(delivery.payload)


@handler("abatch", batch=10)
async def abatch(deliveries: list[Delivery]) -> None:
    await sync_to_async(batch.function)(deliveries)


@handler("once", once=True)
def once(delivery: Delivery) -> None:
    write(delivery.payload)
    publish("plain", f"{delivery.payload} child", group=None, queue=QUEUE)


@handler("aonce", once=True)
async def aonce(delivery: Delivery) -> None:
    await sync_to_async(write)(delivery.payload)
    await apublish("plain", f"{delivery.payload} child", group=None, queue=QUEUE)


@handler("broken_tick", every="1s", queue=QUEUE)
def broken_tick(delivery: Delivery) -> None:
    write("broken tick")


@handler("tick", every="1s", queue=QUEUE)
def tick(delivery: Delivery) -> None:
    write("tick")


if settings.TASKS:
    from groupqueue.tasks import task

    @task(queue_name=QUEUE)
    def sync_task(text: str) -> None:
        write(text)

    @task(queue_name=QUEUE)
    async def async_task(text: str) -> None:
        await sync_to_async(write)(text)
