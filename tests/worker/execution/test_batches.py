"""Tests for handling several messages of a group under one lease."""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterator
from pathlib import Path

import pytest

from groupqueue import get_queue, handler, handlers, registry
from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import Lease, Leased
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution import preparation
from tests.worker.databases import SQLite
from tests.worker.harness import COUNT_EVERY_SIGTERM, WorkerHarness
from tests.worker.local_worker import LocalWorker
from tests.worker.traces import Trace

sync_and_async = pytest.mark.parametrize("topic", ["batch", "batch.async"])
APP = "tests.worker.batching"


@pytest.fixture
def batching(harness: WorkerHarness) -> WorkerHarness:
    """A harness whose workers have batch handlers."""
    harness.config.apps.append(APP)
    return harness


@pytest.fixture(scope="module")
def live_harness(shared_harness: WorkerHarness) -> WorkerHarness:
    """A harness with one default worker and one started with --batch 10."""
    shared_harness.config.apps.append(APP)
    shared_harness.config.constants |= {
        "groupqueue.worker.execution.unknown_topics.MIN_PARK_SECONDS": 3600,
        "groupqueue.worker.execution.unknown_topics.MAX_PARK_SECONDS": 3600,
        "groupqueue.worker.execution.preparation.MAX_RUN_SECONDS": 3600,
    }
    shared_harness.add_queue(batch_queue(shared_harness), ON_EXHAUSTED="dead_letter")
    shared_harness.start_worker("--concurrency", 2)
    shared_harness.start_worker(
        "--concurrency", 2, "--batch", 10, queues=[batch_queue(shared_harness)]
    )
    return shared_harness


def batch_queue(harness: WorkerHarness) -> str:
    """Return the name of the queue whose worker has --batch 10."""
    return f"{harness.queue}.batch"


@contextlib.contextmanager
def paused(queue: str, group: str) -> Iterator[None]:
    """Pause a group during the `with` block, so that new messages are later claimed together."""
    get_queue(queue).pause(group)
    yield
    get_queue(queue).resume(group)


def get_batches(harness: WorkerHarness, group: str = "g") -> list[list[int]]:
    """Return the message numbers in each batch handler call."""
    return [trace.numbers for trace in harness.traces.all("called", group=group)]


def numbers(traces: list[Trace]) -> list[int]:
    return [trace.n for trace in traces]


def delivery_counts(traces: list[Trace]) -> list[tuple[int, int, int, int]]:
    """Return the message number, attempt, delivery count and crash count of each delivery."""
    return [(trace.n, trace.attempt, trace.deliveries, trace.crashes) for trace in traces]


# Batch handlers ---------------------------------------------------------------------------------


@sync_and_async
def test_batches_are_ordered_and_limited_in_size(
    live_harness: WorkerHarness, group: str, topic: str
) -> None:
    with paused(live_harness.queue, group):
        live_harness.publish_numbered(topic, [group], 7)

    succeeded = live_harness.traces.wait_for("message_succeeded", 7, group=group)

    assert get_batches(live_harness, group) == [[0, 1, 2], [3, 4, 5], [6]]
    assert delivery_counts(live_harness.traces.all("started", group=group)) == [
        (n, 1, 1, 0) for n in range(7)
    ]
    # Each message gets its own signal, with the duration of the whole call.
    assert numbers(succeeded) == list(range(7))
    assert len({trace.duration_seconds for trace in succeeded[:3]}) == 1


def test_batch_contains_single_topic(live_harness: WorkerHarness, group: str) -> None:
    for queue, leases in ((live_harness.queue, 5), (batch_queue(live_harness), 1)):
        name = f"{group}.{leases}"
        with paused(queue, name):
            for n, topic in enumerate(
                ("batch", "batch", "batch.other", "note", "batch.single", "batch")
            ):
                live_harness.publish(topic, name, queue=queue, n=n)

        ended = live_harness.wait_for_ended(6, group=name)

        assert numbers(ended) == list(range(6))
        assert get_batches(live_harness, name) == [[0, 1], [2], [4], [5]]
        assert len({trace.token for trace in ended}) == leases


@sync_and_async
def test_error_counts_as_failure_of_first_unacknowledged_message(
    live_harness: WorkerHarness, group: str, topic: str
) -> None:
    with paused(live_harness.queue, group):
        live_harness.publish(topic, group, n=0, acknowledge=True)
        live_harness.publish(topic, group, n=1, error="unprintable", times=1)
        live_harness.publish_numbered(topic, [group], 5)

    succeeded = live_harness.traces.wait_for("message_succeeded", 7, group=group)

    assert get_batches(live_harness, group) == [[0, 1, 0], [1], [0, 1, 2], [3, 4]]
    started = live_harness.traces.all("started", group=group)
    assert delivery_counts(started[3:]) == [(1, 2, 2, 0), *((n, 1, 1, 0) for n in range(5))]
    assert numbers(live_harness.traces.before(succeeded[-1], "message_failed", group=group)) == [1]
    assert numbers(succeeded) == [0, 1, 0, 1, 2, 3, 4]


def test_out_of_order_acknowledgements_in_a_batch_are_ignored(
    live_harness: WorkerHarness, group: str
) -> None:
    with paused(live_harness.queue, group):
        live_harness.publish("batch", group, n=0)
        live_harness.publish("batch", group, n=1, acknowledge=True)
        live_harness.publish("batch", group, n=2, error="retry", delay=0, times=1)

    [last] = live_harness.wait_for_ended(group=group, n=2)

    # The error counts against the first message, because it wasn't acknowledged.
    assert get_batches(live_harness, group) == [[0, 1, 2], [0], [1, 2], [2]]
    assert numbers(live_harness.traces.before(last, "message_failed", group=group)) == [0, 2]


def test_retry_snooze_and_reject_apply_to_first_unacknowledged_message(
    live_harness: WorkerHarness, group: str
) -> None:
    queue = batch_queue(live_harness)
    ids = {}
    for error in ("retry", "snooze", "reject"):
        name = f"{group}.{error}"
        with paused(queue, name):
            live_harness.publish("batch", name, queue=queue, n=0, acknowledge=True)
            ids[error] = live_harness.publish(
                "batch", name, queue=queue, n=1, error=error, delay=0, times=1
            )
            live_harness.publish("batch", name, queue=queue, n=2)

    def next_delivery(error: str) -> tuple[int, int, int, int]:
        return delivery_counts(live_harness.wait_for_started(4, group=f"{group}.{error}"))[3]

    assert next_delivery("retry") == (1, 2, 2, 0)
    assert next_delivery("reject") == (2, 1, 1, 0)
    [dead] = live_harness.traces.wait_for("message_dead", group=f"{group}.reject")
    assert (dead.id, dead.reason) == (ids["reject"], "no such order")
    [letter] = live_harness.dead_letters(f"{group}.reject", queue)
    assert (letter["deliveries"], letter["failures"]) == ("1", "1")

    snoozed = f"{group}.snooze"
    live_harness.wait_until(
        lambda _: live_harness.group(snoozed, queue).state == "parked", "a snooze"
    )
    view = live_harness.group(snoozed, queue)
    assert (view.head_id, view.deliveries, view.depth) == (ids["snooze"], 0, 2)


def test_error_is_ignored_if_all_messages_were_acknowledged(
    live_harness: WorkerHarness, group: str
) -> None:
    with paused(live_harness.queue, group):
        live_harness.publish("batch", group, n=0, acknowledge=True)
        live_harness.publish("batch", group, n=1, acknowledge=True, late=True)
        live_harness.publish("note", group)

    [note] = live_harness.wait_for_ended(group=group, topic="note")

    assert get_batches(live_harness, group) == [[0, 1]]
    succeeded = live_harness.traces.before(note, "message_succeeded", group=group, topic="batch")
    assert numbers(succeeded) == [0, 1]
    assert live_harness.traces.before(note, "message_failed", group=group) == []
    live_harness.workers[0].wait_for_logged("after the message was handled")


def test_acknowledgements_are_discarded_if_handler_leaves_transaction_open(
    batching: WorkerHarness, tmp_path: Path
) -> None:
    database = SQLite(tmp_path)
    batching.config.databases["default"] = database.settings()
    for group, error in (("returns", None), ("raises", "raised")):
        batching.publish("batch.leave_open", group, n=0)
        batching.publish("batch.leave_open", group, n=1, error=error)
    batching.start_worker()

    batching.wait_until_drained()

    # The rows of the first calls were rolled back: both messages are handled again.
    for group in ("returns", "raises"):
        assert get_batches(batching, group)[:2] == [[0, 1], [0]]
        assert numbers(batching.traces.wait_for("message_failed", group=group))[:1] == [0]
    assert database.count_notes() == 4


# Plain handlers under --batch --------------------------------------------------------------------


def test_consecutive_messages_for_non_batch_handlers_share_one_lease(
    live_harness: WorkerHarness, group: str
) -> None:
    queue = batch_queue(live_harness)
    topics = ["note", "note", "fail", "note", "note.async", "fail.async", "note.async"]
    with paused(queue, group):
        for n, topic in enumerate(topics):
            live_harness.publish(topic, group, queue=queue, n=n, times=1)

    ended = live_harness.wait_for_ended(7, group=group)

    counts = [(1, 1, 0), (1, 1, 0), (2, 2, 0), (1, 1, 0), (1, 1, 0), (2, 2, 0), (1, 1, 0)]
    assert delivery_counts(ended) == [(n, *count) for n, count in enumerate(counts)]
    assert len(live_harness.traces.all("started", group=group)) == 7 + 2
    # A retried message gets its own lease. Switching from sync to async also ends a lease.
    leases = [
        numbers(list(traces)) for _, traces in itertools.groupby(ended, lambda trace: trace.token)
    ]
    assert leases == [[0, 1], [2], [3], [4], [5], [6]]


def test_batch_lease_ends_before_corrupt_message_or_unhandled_topic(
    live_harness: WorkerHarness, group: str
) -> None:
    queue = batch_queue(live_harness)
    with paused(queue, group):
        live_harness.publish("note", group, queue=queue, n=0)
        get_transport(queue).publish(group, b"corrupt data")
        live_harness.publish("note", group, queue=queue, n=2)
        unknown = live_harness.publish("unheard.of", group, queue=queue, n=3)
        live_harness.publish("note", group, queue=queue, n=4)

    live_harness.wait_until(
        lambda _: live_harness.group(group, queue).state == "unhandled", "a parked group"
    )

    assert numbers(live_harness.traces.all("ended", group=group)) == [0, 2]
    assert [letter["reason"] for letter in live_harness.dead_letters(group, queue)] == ["corrupt"]
    view = live_harness.group(group, queue)
    assert (view.head_id, view.depth, view.deliveries) == (unknown, 2, 0)


def test_message_with_invalid_payload_is_dead_lettered_and_ends_the_batch_lease(
    live_harness: WorkerHarness, group: str
) -> None:
    pytest.importorskip("msgspec")
    queue = batch_queue(live_harness)
    with paused(queue, group):
        for n in (0, 1, "two", 3):
            live_harness.publish("note.typed", group, queue=queue, n=n)

    ended = live_harness.wait_for_ended(3, group=group)

    assert numbers(ended) == [0, 1, 3]
    assert len({trace.token for trace in ended}) == 2
    assert [letter["reason"] for letter in live_harness.dead_letters(group, queue)] == ["payload"]


def test_batch_lease_is_settled_early_after_max_run_time(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.execution.preparation.MAX_RUN_SECONDS"] = 0
    harness.publish_numbered("note", ["g"], 4)

    assert harness.start_worker("--batch", 3, "--burst").wait() == 0

    ended = harness.traces.all("ended")
    assert delivery_counts(ended) == [(n, 1, 1, 0) for n in range(4)]
    assert len({trace.token for trace in ended}) == 4


# Limits and shutdown ----------------------------------------------------------------------


def test_batches_are_limited_by_max_messages_and_batch_options(
    batching: WorkerHarness,
) -> None:
    batching.publish_numbered("batch", ["g1", "g2", "g3"], 5)
    options = ("--batch", 2, "--max-messages", 7, "--processes", 2, "--concurrency", 2)
    worker = batching.start_worker(*options)

    assert worker.wait() == 0
    assert len(batching.traces.all("ended")) == 7
    assert batching.backlog() == 8
    assert "7 processed, 0 failed" in worker.printed
    assert max(len(trace.numbers) for trace in batching.traces.all("called")) == 2


def test_shutdown_acks_finished_messages_and_releases_the_rest(
    batching: WorkerHarness,
) -> None:
    batching.config.constants |= COUNT_EVERY_SIGTERM
    heads = {}
    for topic in ("gate", "gate.async"):
        note = topic.replace("gate", "note")
        batching.publish(note, topic, n=0)
        heads[topic] = batching.publish(topic, topic, n=1)
        batching.publish(note, topic, n=2)
    for topic in ("batch", "batch.async"):
        batching.publish(topic, topic, n=0, acknowledge=True)
        heads[topic] = batching.publish(topic, topic, n=1, gate="shut")
    for n, topic in enumerate(("gate", "note")):
        batching.publish(topic, "drained", n=n, gate="first")
    worker = batching.start_worker("--batch", 10, "--concurrency", 5)
    batching.wait_for_started(8)

    # The in-progress message finishes, but the lease's remaining messages aren't handled.
    worker.signal()
    batching.traces.wait_for("worker_stopping")
    batching.open_gate("first")
    batching.wait_until(
        lambda _: batching.group("drained").state == "due", "the lease to be settled"
    )
    worker.signal()

    assert worker.wait() == 0
    assert numbers(batching.traces.all("ended", group="drained")) == [0]
    for group, head in heads.items():
        view = batching.group(group)
        assert (view.head_id, view.state, view.deliveries) == (head, "due", 0)


# Crashes -------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("topic", ["note", "batch"])
@pytest.mark.failure_mode(row=8)
def test_crash_splits_batch_to_find_poison_message(batching: WorkerHarness, topic: str) -> None:
    batching.configure(MAX_CRASHES=2, ON_EXHAUSTED="dead_letter")
    batching.publish(topic, n=0)
    poison = batching.publish("crash" if topic == "note" else topic, n=1, kill=True)
    batching.publish(topic, n=2)
    batching.start_worker("--batch", 10)

    for n in range(3):  # Once in the batch, then twice alone.
        [*_, victim] = batching.traces.wait_for("started", n + 1, id=poison)
        batching.wait_until_reaped(victim.pid)
    [dead] = batching.traces.wait_for("message_dead")
    batching.wait_until_drained()

    assert (dead.id, dead.reason) == (poison, "poison")
    started = batching.traces.all("started")
    leases = [list(traces) for _, traces in itertools.groupby(started, lambda trace: trace.token)]
    assert [numbers(lease) for lease in leases[1:]] == [[0], [1], [1], [2]]
    assert [lease[0].crashes for lease in leases] == [0, 1, 0, 1, 0]


def test_max_crashes_of_one_disables_batching(
    batching: WorkerHarness,
) -> None:
    batching.publish("batch.no_crashes", n=0)
    poison = batching.publish("batch.no_crashes", n=1, kill=True)
    batching.publish("batch.no_crashes", n=2)
    batching.start_worker("--batch", 10)
    [started] = batching.wait_for_started(n=1)
    batching.wait_until_reaped(started.pid)

    [halted] = batching.traces.wait_for("group_halted")

    assert (halted.id, halted.reason) == (poison, "poison")
    assert get_batches(batching) == [[0], [1]]


def test_process_is_restarted_and_batch_is_split_if_the_batch_times_out(
    batching: WorkerHarness,
) -> None:
    batching.publish_numbered("batch.overrun", ["g"], 4)
    worker = batching.start_worker()
    [called] = batching.traces.wait_for("called")
    batching.wait_until_reaped(called.pid)

    batching.wait_for_ended(4)

    assert get_batches(batching) == [[0, 1, 2], [0], [1], [2], [3]]
    assert delivery_counts(batching.traces.all("started"))[3:5] == [(0, 1, 2, 1), (1, 1, 1, 0)]
    batching.stop_workers()
    assert len(batching.traces.all("message_failed")) == 1
    worker.wait_for_logged("Handler timed out")


# Lost leases -----------------------------------------------------------------------------------


@pytest.mark.long
def test_losing_a_lease_stops_the_batch_and_sends_lease_lost_for_each_started_message(
    batching: WorkerHarness,
) -> None:
    for topic in ("batch", "batch.async"):
        batching.publish(topic, topic, n=0)
        batching.publish(topic, topic, n=1, gate="gate")
    batching.publish("note", "plain", n=0)
    batching.publish("gate", "plain", n=1)
    batching.publish("note", "plain", n=2)
    worker = batching.start_worker("--batch", 10, "--concurrency", 3)
    tokens = {trace.group: trace.token for trace in batching.wait_for_started(6)}

    for group, token in tokens.items():
        get_queue(batching.queue).pause(group)
        get_queue(batching.queue).release(group, token)
    lost = batching.traces.wait_for("lease_lost", 6)
    batching.open_gate()
    worker.wait_for_logged("outcome was discarded")

    late = batching.wait_for_ended(6)
    for group, token in tokens.items():
        reported = [trace for trace in lost if trace.group == group]
        assert [(trace.n, trace.token) for trace in reported] == [(0, token), (1, token)]
        # Messages that finished before the loss are also reported, because they are redelivered.
        assert numbers([trace for trace in late if trace.group == group]) == [0, 1]
    assert "acked" not in batching.snapshot().counters


# Batches across groups --------------------------------------------------------------------


@pytest.mark.long
def test_crash_in_cross_group_batch_halts_only_the_group_that_caused_it(
    batching: WorkerHarness,
) -> None:
    batching.configure(MAX_CRASHES=2)
    for n, group in enumerate("abbc"):
        batching.publish("mixed", group, n=n, kill=n == 2)
    batching.start_worker()

    [halted] = batching.traces.wait_for("group_halted")

    assert (halted.n, halted.reason) == (2, "poison")
    assert sorted(numbers(batching.wait_for_ended(3))) == [0, 1, 3]
    first, *later = batching.traces.all("called")
    assert (first.numbers, {len(call.numbers) for call in later}) == ([0, 1, 2, 3], {1})


@pytest.mark.long
def test_timeout_of_cross_group_batch_is_reported_once(batching: WorkerHarness) -> None:
    batching.publish_numbered("mixed.overrun", ["a", "b", "c"], 1)
    batching.start_worker()

    assert delivery_counts(batching.wait_for_ended(3)) == [(0, 1, 2, 1)] * 3
    batching.stop_workers()
    assert len(batching.traces.all("message_failed")) == 1


@pytest.mark.long
def test_no_group_is_acked_if_batch_handler_returns_early_after_losing_one_lease(
    batching: WorkerHarness,
) -> None:
    batching.publish("mixed", "a", n=0)
    batching.publish("mixed", "b", n=1, gate="gate")
    batching.publish("mixed", "c", n=2)
    batching.start_worker()
    batching.traces.wait_for("called")

    get_queue(batching.queue).release("b")
    batching.traces.wait_for("lease_lost")
    batching.open_gate()

    assert sorted(delivery_counts(batching.wait_for_ended(3))) == [(n, 1, 1, 0) for n in range(3)]


def test_slow_cross_group_batch_causes_leases_for_other_topics_to_be_released(
    batching: WorkerHarness,
) -> None:
    batching.publish("mixed", "a", n=0)
    batching.publish("mixed", "b", n=1, acknowledge=True)
    batching.publish("note", "plain")
    batching.publish("mixed", "c", n=2, gate="shut")
    worker = batching.start_worker("--shutdown-timeout", 0.001)
    batching.traces.wait_for("called")

    batching.wait_until(lambda _: batching.group("plain").state == "due", "a release")
    worker.signal()

    assert worker.wait() == 0
    views = [batching.group(group) for group in ("a", "c", "plain")]
    assert [(view.state, view.deliveries) for view in views] == [("due", 0)] * 3
    assert batching.backlog() == 3


@pytest.mark.long
def test_max_messages_limits_the_size_of_cross_group_batches(batching: WorkerHarness) -> None:
    batching.publish_numbered("mixed", list("abcdefgh"), 2)

    assert batching.start_worker("--max-messages", 13).wait() == 0

    assert (len(batching.traces.all("ended")), batching.backlog()) == (13, 3)


# Advancing through a lease, in-process ----------------------------------------------------


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch) -> LocalWorker:
    """A worker that has just claimed a lease with two messages."""
    monkeypatch.setattr(preparation, "MAX_RUN_SECONDS", 3600)
    monkeypatch.setattr(registry, "_handlers", {})
    handler("first", timeout=3600)(lambda delivery: None)
    handler("second", timeout=0.1)(lambda delivery: None)
    first, second = (JSONCodec().encode(topic, None, {}) for topic in ("first", "second"))
    rest = (Leased(b"1" * 32 + b"1".zfill(13) + b"0" * 13 + second),)
    lease = Lease("g", 1, "0" * 32, first, 0, 1, 0, 1, 0, rest)
    worker = LocalWorker(batch=2)
    worker.add(lease)
    return worker


def test_timeout_resets_between_messages(worker: LocalWorker) -> None:
    first = worker.start(worker.owned)

    second = worker.run_call(first)

    assert first.started_at
    assert second is not None
    assert list(worker.table.running) == [second]
    assert (second.handler.topic, second.started_at, second.deadline) == ("second", 0, math.inf)
    assert worker.outcomes == [None]
    worker.table.begin(second)
    assert second.deadline == second.started_at + 0.1


def test_second_handler_is_not_called_if_the_lease_is_lost_between_two_messages(
    worker: LocalWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_lease(topic: str) -> object:
        worker.lose(worker.owned)
        return handlers.get_handler(topic)

    first = worker.start(worker.owned)
    monkeypatch.setattr(preparation, "get_handler", lose_lease)

    assert worker.run_call(first) is None

    assert [delivery.lease_lost for delivery in worker.owned.deliveries] == [True]
    assert worker.owned.settlement is not None
    assert (worker.owned.settlement.done, worker.table.running) == (1, {})
