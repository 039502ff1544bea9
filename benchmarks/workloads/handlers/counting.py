"""Register the handlers that the current workload needs."""

from __future__ import annotations

import asyncio
import threading

from benchmarks.peers import base_program
from benchmarks.workloads.catalogue import BATCH_SIZE, BUSY_BATCH_SIZE
from benchmarks.workloads.project import get_workload
from groupqueue import Delivery, handler

_window = base_program.Window(base_program.job())
_is_counted = get_workload().is_counted

if _is_counted:
    from benchmarks.workloads import counters

    counters.install()


def count(messages: int = 1) -> None:
    """Count handled messages, and send the result when the measurement ends."""
    if _is_counted:
        counters.record_call(messages)
    elif result := _window.add(messages):
        base_program.send_result(**result, threads=threading.active_count())


@handler("sync")
def handle(delivery: Delivery) -> None:  # noqa: ARG001
    count()


if get_workload().topic.startswith("async"):
    _wait_seconds = get_workload().wait_seconds

    @handler("async")
    async def handle_async(delivery: Delivery) -> None:  # noqa: ARG001
        count()

    @handler("async.waiting")
    async def wait(delivery: Delivery) -> None:  # noqa: ARG001
        await asyncio.sleep(_wait_seconds)
        count()


if get_workload().has_batch_handlers:

    @handler("batch.unused", batch=BATCH_SIZE)
    def handle_unused_batch(deliveries: list[Delivery]) -> None:
        """Do nothing. No messages are published to this topic."""

    @handler("batch.busy", batch=BUSY_BATCH_SIZE)
    def handle_busy_batch(deliveries: list[Delivery]) -> None:
        """Do nothing. Messages on this topic don't count towards the measured throughput."""


if get_workload().uses_database:
    from django.db import connection, transaction

    from benchmarks.workloads.models import Flight, SeenMessage

    _RECORD_ID = f"INSERT INTO {SeenMessage._meta.db_table} VALUES (%s)"  # noqa: S608

    def insert(delivery: Delivery) -> None:
        Flight.objects.create(number=delivery.payload["flight"])
        count()

    def insert_batch(deliveries: list[Delivery]) -> None:
        flights = [Flight(number=delivery.payload["flight"]) for delivery in deliveries]
        with transaction.atomic(savepoint=False):  # As bulk_create() itself did before Django 6.1.
            Flight.objects.bulk_create(flights)
        count(len(deliveries))

    @handler("insert.minimal_inbox")
    def insert_with_id(delivery: Delivery) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            insert(delivery)
            cursor.execute(_RECORD_ID, [delivery.id])

    _topic = get_workload().topic
    if "across" in _topic:
        handler(_topic, once="once" in _topic, batch=BATCH_SIZE, across_groups=True)(insert_batch)
    elif "inbox" not in _topic:
        handler(_topic, once="once" in _topic)(insert)
