"""Check `get_result`, `get_progress` and `cancel` however a task is sent, waits and ends."""

from __future__ import annotations

import contextlib
import datetime
import itertools
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

import pytest
import redis
from django.db import transaction
from django.utils import timezone

from groupqueue import Reject, Snooze, get_queue, publish
from groupqueue.core import calls
from groupqueue.outbox.senders.commit import CommitSender
from groupqueue.tasks import cancel, get_progress, report_progress
from groupqueue.tasks.compat import TaskResultDoesNotExist
from groupqueue.testing import inline_worker, run_until_empty
from groupqueue.worker.execution import preparation
from groupqueue.worker.leases import Source
from support.servers import wait_for_next_ms
from tests.durable.conftest import relay
from tests.management.conftest import run_cli
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import drop_results

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

OUTBOX = {"OUTBOX": True}
DURABLE = {"OUTBOX": True, "DURABLE": True}
WEEKEND_SECONDS = 3 * 86_400


class Route(NamedTuple):
    """How a task reaches Redis."""

    settings: dict[str, Any]
    is_atomic: bool = True
    is_relayed: bool = False
    is_restored: bool = False
    is_duplicate: bool = False


ROUTES = {
    "direct": Route({}, is_atomic=False),
    "direct-atomic": Route({}),
    "direct-duplicate": Route({}, is_duplicate=True),
    "outbox": Route(OUTBOX),
    "outbox-relayed": Route(OUTBOX, is_relayed=True),
    "outbox-relayed-duplicate": Route(OUTBOX, is_atomic=False, is_relayed=True, is_duplicate=True),
    "durable": Route(DURABLE),
    "durable-autocommit": Route(DURABLE, is_atomic=False),
    "durable-relayed": Route(DURABLE, is_relayed=True),
    "durable-restored": Route(DURABLE, is_restored=True),
    "durable-duplicate": Route(DURABLE, is_duplicate=True),
    "sharded-duplicate": Route({**DURABLE, "SHARDS": 3}, is_relayed=True, is_duplicate=True),
}


class Shape(NamedTuple):
    """What decides whether a task is sent with a record, and how a worker records its attempts."""

    group: str | None
    argument: str
    is_once: bool = False
    is_async: bool = False
    is_batched: bool = False
    """Whether the task is the second of its lease, as with `--batch`."""


SHAPES = {
    "ungrouped": Shape(None, "small"),
    "grouped": Shape("group", "small"),
    "large": Shape("group", "x" * 10_000),
    "once": Shape("group", "x" * 10_000, is_once=True),
    "async": Shape(None, "small", is_async=True),
    "batched": Shape("group", "x" * 10_000, is_batched=True),
}


class Seen(NamedTuple):
    """What the three functions report."""

    status: str
    last_error: str = ""
    has_progress: bool = False
    can_cancel: bool = False


class Story:
    """Sends one task, and observes it through the id that `enqueue()` returned."""

    def __init__(self, route: Route, shape: Shape, define: Define, client: redis.Redis) -> None:
        self.route = route
        self.shape = shape
        self.client = client
        self.work: Callable[[], object] = lambda: None
        self.seen: Seen | None = None
        self._define = define

    def enqueue(self, options: str = "", **using: Any) -> None:
        options = f"group={self.shape.group!r}, once={self.shape.is_once}, {options}"
        source = f"""
            from asgiref.sync import sync_to_async

            @task(backoff=(3600, 3600), {options})
            def job(argument):
                return story.perform()

            @task(backoff=(3600, 3600), {options})
            async def async_job(argument):
                return await sync_to_async(story.perform)()

            @task(group="group")
            def earlier(): pass
        """
        module = self._define(source, story=self)
        self.job = module.async_job if self.shape.is_async else module.job
        if self.shape.is_batched:
            module.earlier.enqueue()
        if self.route.is_duplicate:
            using["dedup_key"] = "key"
        self.id = self._commit(using)
        self.group = self.shape.group or self.id
        if self.route.is_duplicate:
            self.id = self._commit(using)

    def send(self, options: str = "", **using: Any) -> None:
        self.enqueue(options, **using)
        if self.route.is_restored:
            relay()
            self.client.flushdb()
        if self.route.is_relayed or self.route.is_restored:
            relay()

    def perform(self) -> str:
        report_progress(1, 2)
        self.work()
        return "value"

    def run(self, error: Exception | None = None) -> None:
        if error:
            self.work = mock.Mock(side_effect=error)
        run_until_empty(raise_errors=False)

    def expire_results(self, seconds: float) -> None:
        for pattern in ("*:result:*", "*:task:*"):
            for key in self.client.keys(pattern):
                if self.client.ttl(key) < seconds:
                    self.client.delete(key)

    def observe(self) -> None:
        try:
            result = self.job.get_result(self.id)
        except TaskResultDoesNotExist:
            self.seen = Seen("unknown", "", bool(get_progress(self.id)), cancel(self.id))
            return
        assert (result.id, result.args) == (self.id, [self.shape.argument])
        assert result.status != "SUCCESSFUL" or result.return_value == "value"
        error = result.errors[-1].exception_class.__name__ if result.errors else ""
        self.seen = Seen(result.status, error, bool(get_progress(self.id)), cancel(self.id))

    def _commit(self, using: dict[str, Any]) -> str:
        with contextlib.ExitStack() as stack:
            if self.route.is_relayed:  # As if the publisher had died after its commit.
                stack.enter_context(mock.patch.object(CommitSender, "send", return_value={}))
            if self.route.is_atomic:
                stack.enter_context(transaction.atomic())
            return str(self.job.using(**using).enqueue(self.shape.argument).id)


def committed(story: Story) -> None:
    story.enqueue()


def queued(story: Story) -> None:
    story.send()


def behind_another(story: Story) -> None:
    publish("other", None, group="group")
    story.send()


def delayed(story: Story) -> None:
    story.send(run_after=timezone.now() + datetime.timedelta(hours=1))


def paused(story: Story) -> None:
    story.send()
    get_queue().pause(story.group)


def running(story: Story) -> None:
    def work() -> None:
        assert bool(story.client.keys("*:batch:*")) == story.shape.is_batched
        drop_results()
        story.observe()

    story.send()
    story.work = work
    run_until_empty()


def retrying(story: Story) -> None:
    story.send()
    story.run(KeyError())


def snoozing(story: Story) -> None:
    story.send()
    story.run(Snooze(3600))


def halted(story: Story) -> None:
    story.send("on_exhausted='halt'")
    story.run(Reject())


def halted_for_a_weekend(story: Story) -> None:
    halted(story)
    story.expire_results(WEEKEND_SECONDS)


def resumed(story: Story) -> None:
    halted_for_a_weekend(story)
    get_queue().resume(story.group)


def skipped(story: Story) -> None:
    halted(story)
    get_queue().skip(story.group, get_queue().peek(story.group).messages[0].id)


def dead(story: Story) -> None:
    story.send("on_exhausted='dead_letter'")
    story.run(Reject())


def declined(story: Story) -> None:
    story.send("on_error={KeyError: 'fail'}")
    story.run(KeyError())


def redriven_a_weekend_ago(story: Story) -> None:
    dead(story)
    assert run_cli("redrive", "--all").code == 0
    story.expire_results(WEEKEND_SECONDS)


def purged(story: Story) -> None:
    retrying(story)
    get_queue().purge(story.group)


def expired(story: Story) -> None:
    story.send(expires_in=0.001)
    wait_for_next_ms(story.client)
    story.run()


def cancelled(story: Story) -> None:
    story.send()
    assert cancel(story.id)
    story.work = mock.Mock()
    run_until_empty()
    story.work.assert_not_called()


def succeeded(story: Story) -> None:
    story.send()
    story.run()


def succeeded_a_weekend_ago(story: Story) -> None:
    succeeded(story)
    story.expire_results(WEEKEND_SECONDS)


EXPECTED = {
    committed: Seen("READY", can_cancel=True),
    queued: Seen("READY", can_cancel=True),
    behind_another: Seen("READY", can_cancel=True),
    delayed: Seen("READY", can_cancel=True),
    paused: Seen("READY", can_cancel=True),
    running: Seen("RUNNING", has_progress=True),
    retrying: Seen("READY", "KeyError", has_progress=True, can_cancel=True),
    snoozing: Seen("READY", has_progress=True, can_cancel=True),
    halted: Seen("FAILED", "Reject", has_progress=True, can_cancel=True),
    halted_for_a_weekend: Seen("FAILED", "Reject", can_cancel=True),
    resumed: Seen("READY", "Reject", can_cancel=True),
    skipped: Seen("FAILED", "Reject", has_progress=True),
    dead: Seen("FAILED", "Reject", has_progress=True),
    declined: Seen("FAILED", "KeyError", has_progress=True),
    redriven_a_weekend_ago: Seen("READY", "Reject", can_cancel=True),
    purged: Seen("FAILED", "GroupQueueError", has_progress=True),
    expired: Seen("FAILED", "GroupQueueError"),
    cancelled: Seen("FAILED", "TaskCancelled", can_cancel=True),
    succeeded: Seen("SUCCESSFUL", has_progress=True),
    succeeded_a_weekend_ago: Seen("unknown"),
}
SAMPLE_STEP = 23  # Coprime with the sizes of the tables, so that the sample has all their rows.


def list_cases() -> Iterator[Any]:
    for index, (route, shape, state) in enumerate(itertools.product(ROUTES, SHAPES, EXPECTED)):
        marks = [pytest.mark.long, pytest.mark.extended] if index % SAMPLE_STEP else []
        name = f"{route}-{shape}-{state.__name__}"
        yield pytest.param(ROUTES[route], SHAPES[shape], state, marks=marks, id=name)


class BatchWorker(inline_worker._InlineWorker):
    """An inline worker that runs all of a lease's tasks before it settles."""

    def _step(self) -> None:
        self._planner.update(-math.inf)
        self._table.enqueue(self._planner.take_ready())
        call = self._table.start_next()
        while call:
            self._table.begin(call)
            result = inline_worker._handle(call)
            call = preparation.finish_call(self._table, call, result, is_stopping=False)
        super()._step()


@pytest.fixture(autouse=True)
def batch_leases(shape: Shape, monkeypatch: pytest.MonkeyPatch) -> None:
    if shape.is_batched:
        monkeypatch.setattr(inline_worker, "_InlineWorker", BatchWorker)
        monkeypatch.setattr(inline_worker, "Source", partial(Source, max_batch=8))
        monkeypatch.setattr(calls.worker, "fetch", partial(calls.worker.fetch, batch=8))
        monkeypatch.setattr(preparation, "MAX_RUN_SECONDS", math.inf)


@pytest.fixture
def story(
    route: Route, shape: Shape, define: Define, settings: Any, default_client: redis.Redis
) -> Story:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | route.settings}
    return Story(route, shape, define, default_client)


@pytest.mark.parametrize(("route", "shape", "reach_state"), list(list_cases()))
def test_status_progress_and_cancelling(story: Story, reach_state: Callable[[Story], None]) -> None:
    expected = EXPECTED[reach_state]
    if reach_state is expired and story.route.is_restored:
        expected = Seen("unknown")  # Its record was lost, and no worker has written another.

    reach_state(story)

    is_unfinished = expected.can_cancel and reach_state is not cancelled
    if is_unfinished:
        drop_results()
    if story.seen is None:
        story.observe()
    assert story.seen == expected
    if expected.can_cancel:
        story.observe()
        assert story.seen == expected._replace(status="FAILED", last_error="TaskCancelled")


@pytest.mark.parametrize(("route", "shape"), [(ROUTES["durable"], SHAPES["grouped"])])
def test_halted_task_is_failed_without_its_record(story: Story) -> None:
    halted(story)
    story.expire_results(float("inf"))

    story.observe()

    assert story.seen == Seen("FAILED", "GroupQueueError", can_cancel=True)
