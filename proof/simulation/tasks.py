"""The simulated project's tasks, and the code that enqueues them."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from typing import Any

from django.db import connections, transaction

from groupqueue.core.delivery import current_delivery
from groupqueue.tasks import raise_if_cancelled, task
from proof.simulation.history import Message, Run
from proof.simulation.scheduler import get_actor
from proof.simulation.seams.clock import to_datetime
from proof.simulation.steps import Enqueue
from proof.simulation.world import World

SLOW_SECONDS = 1.5


class Broken(Exception):
    """An error that is retried."""


class SoldOut(Exception):
    """An expected error."""


@task(group="{group}", once=True, on_error={SoldOut: "fail"})
def once(group: str, name: str) -> None:
    _work(group, name)


@task(group="{group}")
def plain(group: str, name: str) -> None:
    _work(group, name)


@task(group="{group}", coalesce=True)
def merge(group: str, name: str) -> None:
    _work(group, name)


@task(group="{group}", coalesce=True, once=True)
def merge_once(group: str, name: str) -> None:
    _work(group, name)


@task(coalesce=True, once=True)
def equal(group: str) -> None:
    """Merge in a generated group. Only for saved plans: sends are recognized by `name`."""
    delivery = current_delivery.get()
    assert delivery is not None
    [message] = World.current.find_messages(delivery.id)
    _work(group, message.name)


@task(once=True)
def ungrouped(group: str, name: str) -> None:
    _work(group, name)


@task(concurrency=2, once=True)
def limited(group: str, name: str) -> None:
    _work(group, name)


@task(group="{group}", once=True, priority=50, dedup_key="{name}", expires_in="1h")
def timed(group: str, name: str) -> None:
    """Have options that a restore must preserve. No call is a duplicate, and none expires."""
    _work(group, name)


@task(group="{group}", once=True, on_exhausted="dead_letter_group")
def abandoning(group: str, name: str) -> None:
    _work(group, name)


TASKS: dict[str, Any] = {
    declared.name: declared
    for declared in (once, plain, merge, merge_once, equal, ungrouped, limited, timed, abandoning)
}
UNORDERED_TASKS = ("ungrouped", "limited")


def handle_request(step: Enqueue) -> None:
    """Enqueue tasks as a view would. A fault can fail the request."""
    scheduler = World.current.scheduler
    is_atomic = step.transaction != "none"
    began_at = scheduler.tick()
    with (
        World.current.tolerate_faults(),
        transaction.atomic() if is_atomic else contextlib.nullcontext(),
    ):
        for name, group in zip(step.messages.split(","), itertools.cycle(step.groups.split(","))):
            now = scheduler.tick()
            message = Message(name, group, step.task, now, began_at if is_atomic else now)
            if step.task in UNORDERED_TASKS:
                message.group = ""
            message.behaviour = step.behaviour
            message.due_at = step.delay and now + step.delay
            _enqueue(message)
        if step.transaction == "rollback":
            transaction.set_rollback(True)


def _enqueue(message: Message) -> None:
    world = World.current
    world.history.messages[message.name] = message

    def record_commit() -> None:
        message.committed_at = world.scheduler.tick()

    def record_insert(values: Any) -> Callable[[], None]:
        message.id = values[0]
        get_actor().read_at[message.id] = world.scheduler.now
        return record_commit

    _get_connection().on_insert = record_insert
    chosen = TASKS[message.task]
    if message.due_at:
        chosen = chosen.using(run_after=to_datetime(message.due_at))
    if message.task == "equal":
        chosen.enqueue(message.group)
    else:
        chosen.enqueue(message.group, message.name)


def _work(group: str, name: str) -> None:
    """Behave as the plan says, and take effect by inserting a row."""
    world = World.current
    scheduler = world.scheduler
    message = world.history.messages[name]
    delivery = current_delivery.get()
    assert delivery is not None
    token = delivery.fencing_token
    run = Run(get_actor().process.claimed_at[token], scheduler.tick(), token=token)
    message.runs.append(run)
    number = len(message.runs)
    world.note(f"task {name} starts")

    is_first = number == 1
    if message.behaviour == "slow":
        scheduler.sleep(SLOW_SECONDS)
        raise_if_cancelled()
    elif (message.behaviour == "broken" and not world.is_repaired) or (
        message.behaviour == "flaky" and is_first
    ):
        raise Broken
    elif message.behaviour == "declines" and is_first and message.task == "once":
        run.has_declined = True
        raise SoldOut  # A second run would succeed, and so reveals that the decline was forgotten.

    def record_commit() -> None:
        run.committed_at = scheduler.tick()
        world.note(f"task {name} has taken effect")

    connection = _get_connection()
    connection.on_insert = lambda _values: record_commit
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effect (name) VALUES (%s)", [name])
    if message.behaviour == "chains":
        now = scheduler.tick()
        _enqueue(Message(f"{name}.{number}", group, message.task, now, now))


def _get_connection() -> Any:
    return connections["default"]
