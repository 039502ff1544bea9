"""Are several messages of a group handled under one lease without losing, blaming or
overtaking any?"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from groupqueue import Delivery, get_queue, handler, handlers
from groupqueue.conf import get_config
from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import Lease, Leased
from groupqueue.transport.connections import get_transport
from groupqueue.worker.execution.executor import advance, call, prepare
from groupqueue.worker.in_flight import InFlight
from groupqueue.worker.leases import mark_lost
from tests.worker.databases import SQLite
from tests.worker.harness import WorkerHarness
from tests.worker.traces import Trace

BOTH = pytest.mark.parametrize("topic", ["batch", "batch.async"])
APP = "tests.worker.batching"


@pytest.fixture
def batching(harness: WorkerHarness) -> WorkerHarness:
    """A stage whose workers have batch handlers."""
    harness.config.apps.append(APP)
    return harness


@pytest.fixture(scope="module")
def at_work(lasting_stage: WorkerHarness) -> WorkerHarness:
    """A stage with a worker that takes what its batch handlers ask for, and one with --batch."""
    lasting_stage.config.apps.append(APP)
    lasting_stage.config.constants |= {
        "groupqueue.worker.execution.failures.SHORTEST_PAUSE_SECONDS": 3600,
        "groupqueue.worker.execution.failures.LONGEST_PAUSE_SECONDS": 3600,
        "groupqueue.worker.execution.executor.LONGEST_RUN_SECONDS": 3600,
    }
    lasting_stage.add_queue(tens(lasting_stage), ON_EXHAUSTED="dead_letter")
    lasting_stage.start_worker("--concurrency", 2)
    lasting_stage.start_worker("--concurrency", 2, "--batch", 10, queues=[tens(lasting_stage)])
    return lasting_stage


def tens(harness: WorkerHarness) -> str:
    """Return the name of the queue whose worker takes ten messages at once."""
    return f"{harness.queue}.tens"


@contextlib.contextmanager
def at_once(queue: str, group: str) -> Iterator[None]:
    """Let workers see what is published to a group meanwhile only when all is there."""
    get_queue(queue).pause(group)
    yield
    get_queue(queue).resume(group)


def calls_of(harness: WorkerHarness, group: str = "g") -> list[list[int]]:
    """Return the numbers that batch handlers were called with, call by call."""
    return [trace.numbers for trace in harness.traces.all("called", group=group)]


def numbers(traces: list[Trace]) -> list[int]:
    return [trace.n for trace in traces]


def tries(traces: list[Trace]) -> list[tuple[int, int, int, int]]:
    """Return number, attempt, deliveries and crashes of each delivery."""
    return [(trace.n, trace.attempt, trace.deliveries, trace.crashes) for trace in traces]


# Batch handlers ---------------------------------------------------------------------------------


@BOTH
def test_a_batch_handler_gets_lists_in_order_and_no_more_than_it_asks_for(
    at_work: WorkerHarness, group: str, topic: str
) -> None:
    with at_once(at_work.queue, group):
        at_work.publish_numbered(topic, [group], 7)

    succeeded = at_work.traces.wait_for("message_succeeded", 7, group=group)

    assert calls_of(at_work, group) == [[0, 1, 2], [3, 4, 5], [6]]
    assert tries(at_work.traces.all("started", group=group)) == [(n, 1, 1, 0) for n in range(7)]
    # Each message is told of; how long it took is the call's.
    assert numbers(succeeded) == list(range(7))
    assert len({trace.duration_seconds for trace in succeeded[:3]}) == 1


def test_a_list_has_messages_of_one_topic(at_work: WorkerHarness, group: str) -> None:
    for queue, leases in ((at_work.queue, 5), (tens(at_work), 1)):
        name = f"{group}.{leases}"
        with at_once(queue, name):
            for n, topic in enumerate(
                ("batch", "batch", "batch.other", "note", "batch.single", "batch")
            ):
                at_work.publish(topic, name, queue=queue, n=n)

        ended = at_work.wait_for_ended(6, group=name)

        assert numbers(ended) == list(range(6))
        assert calls_of(at_work, name) == [[0, 1], [2], [4], [5]]
        assert len({trace.token for trace in ended}) == leases


@BOTH
def test_what_was_acknowledged_before_an_error_is_finished_and_the_next_one_has_failed(
    at_work: WorkerHarness, group: str, topic: str
) -> None:
    with at_once(at_work.queue, group):
        at_work.publish(topic, group, n=0, acknowledge=True)
        at_work.publish(topic, group, n=1, error="unprintable", times=1)
        at_work.publish_numbered(topic, [group], 5)

    succeeded = at_work.traces.wait_for("message_succeeded", 7, group=group)

    assert calls_of(at_work, group) == [[0, 1, 0], [1], [0, 1, 2], [3, 4]]
    started = at_work.traces.all("started", group=group)
    assert tries(started[3:]) == [(1, 2, 2, 0), *((n, 1, 1, 0) for n in range(5))]
    assert numbers(at_work.traces.all("message_failed", group=group)) == [1]
    assert numbers(succeeded) == [0, 1, 0, 1, 2, 3, 4]


def test_only_what_was_acknowledged_from_the_first_one_on_is_finished(
    at_work: WorkerHarness, group: str
) -> None:
    with at_once(at_work.queue, group):
        at_work.publish("batch", group, n=0)
        at_work.publish("batch", group, n=1, acknowledge=True)
        at_work.publish("batch", group, n=2, error="retry", delay=0, times=1)

    at_work.wait_for_ended(group=group, n=2)

    # The error is the first one's, since nothing says that it is done.
    assert calls_of(at_work, group) == [[0, 1, 2], [0], [1, 2], [2]]
    assert numbers(at_work.traces.all("message_failed", group=group)) == [0, 2]


def test_what_ends_a_delivery_on_purpose_concerns_the_first_that_is_not_acknowledged(
    at_work: WorkerHarness, group: str
) -> None:
    queue = tens(at_work)
    ids = {}
    for error in ("retry", "snooze", "reject"):
        name = f"{group}.{error}"
        with at_once(queue, name):
            at_work.publish("batch", name, queue=queue, n=0, acknowledge=True)
            ids[error] = at_work.publish(
                "batch", name, queue=queue, n=1, error=error, delay=0, times=1
            )
            at_work.publish("batch", name, queue=queue, n=2)

    def next_try(error: str) -> tuple[int, int, int, int]:
        return tries(at_work.wait_for_started(4, group=f"{group}.{error}"))[3]

    assert next_try("retry") == (1, 2, 2, 0)
    assert next_try("reject") == (2, 1, 1, 0)
    [dead] = at_work.traces.all("message_dead", group=f"{group}.reject")
    assert (dead.id, dead.reason) == (ids["reject"], "no such order")
    [letter] = at_work.dead_letters(f"{group}.reject", queue)
    assert (letter["deliveries"], letter["failures"]) == ("1", "1")

    snoozed = f"{group}.snooze"
    at_work.wait_until(lambda _: at_work.group(snoozed, queue).state == "parked", "a snooze")
    view = at_work.group(snoozed, queue)
    assert (view.head_id, view.deliveries, view.depth) == (ids["snooze"], 0, 2)


def test_an_error_after_all_were_acknowledged_changes_nothing(
    at_work: WorkerHarness, group: str
) -> None:
    with at_once(at_work.queue, group):
        at_work.publish("batch", group, n=0, acknowledge=True)
        at_work.publish("batch", group, n=1, acknowledge=True, late=True)
        at_work.publish("note", group)

    at_work.wait_for_ended(group=group, topic="note")

    assert calls_of(at_work, group) == [[0, 1]]
    succeeded = at_work.traces.all("message_succeeded", group=group, topic="batch")
    assert numbers(succeeded) == [0, 1]
    assert at_work.traces.all("message_failed", group=group) == []
    at_work.workers[0].wait_for_logged("an error was raised after a message had been handled")


def test_what_was_acknowledged_in_a_transaction_left_open_is_not_finished(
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
        assert calls_of(batching, group)[:2] == [[0, 1], [0]]
        assert numbers(batching.traces.all("message_failed", group=group))[:1] == [0]
    assert database.count_notes() == 4


# Plain handlers under --batch --------------------------------------------------------------------


def test_plain_handlers_go_through_a_lease_one_by_one_and_settle_it_once(
    at_work: WorkerHarness, group: str
) -> None:
    queue = tens(at_work)
    topics = ["note", "note", "fail", "note", "note.async", "fail.async", "note.async"]
    with at_once(queue, group):
        for n, topic in enumerate(topics):
            at_work.publish(topic, group, queue=queue, n=n, times=1)

    ended = at_work.wait_for_ended(7, group=group)

    counts = [(1, 1, 0), (1, 1, 0), (2, 2, 0), (1, 1, 0), (1, 1, 0), (2, 2, 0), (1, 1, 0)]
    assert tries(ended) == [(n, *count) for n, count in enumerate(counts)]
    assert len(at_work.traces.all("started", group=group)) == 7 + 2
    # What failed comes alone; where async handlers follow on sync ones, a lease ends, too.
    leases = [numbers(list(same)) for _, same in itertools.groupby(ended, lambda one: one.token)]
    assert leases == [[0, 1], [2], [3], [4], [5], [6]]


def test_what_cannot_be_handled_in_the_middle_ends_the_lease_before_it(
    at_work: WorkerHarness, group: str
) -> None:
    queue = tens(at_work)
    with at_once(queue, group):
        at_work.publish("note", group, queue=queue, n=0)
        get_transport(queue).publish(group, b"no message")
        at_work.publish("note", group, queue=queue, n=2)
        unknown = at_work.publish("unheard.of", group, queue=queue, n=3)
        at_work.publish("note", group, queue=queue, n=4)

    at_work.wait_until(lambda _: at_work.group(group, queue).state == "unhandled", "a parked group")

    assert numbers(at_work.traces.all("ended", group=group)) == [0, 2]
    assert [letter["reason"] for letter in at_work.dead_letters(group, queue)] == ["corrupt"]
    view = at_work.group(group, queue)
    assert (view.head_id, view.depth, view.deliveries) == (unknown, 2, 0)


def test_a_payload_of_another_type_ends_the_lease_before_it_and_is_exhausted(
    at_work: WorkerHarness, group: str
) -> None:
    pytest.importorskip("msgspec")
    queue = tens(at_work)
    with at_once(queue, group):
        for n in (0, 1, "two", 3):
            at_work.publish("note.typed", group, queue=queue, n=n)

    ended = at_work.wait_for_ended(3, group=group)

    assert numbers(ended) == [0, 1, 3]
    assert len({trace.token for trace in ended}) == 2
    assert [letter["reason"] for letter in at_work.dead_letters(group, queue)] == ["payload"]


def test_a_lease_is_settled_after_some_time_however_much_it_has_left(
    harness: WorkerHarness,
) -> None:
    harness.config.constants["groupqueue.worker.execution.executor.LONGEST_RUN_SECONDS"] = 0
    harness.publish_numbered("note", ["g"], 4)

    assert harness.start_worker("--batch", 3, "--burst").wait() == 0

    ended = harness.traces.all("ended")
    assert tries(ended) == [(n, 1, 1, 0) for n in range(4)]
    assert len({trace.token for trace in ended}) == 4


# Limits and ends ----------------------------------------------------------------------------------


def test_max_messages_counts_messages_and_the_option_bounds_the_lists(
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


def test_a_worker_that_leaves_settles_what_is_finished_and_hands_the_rest_back(
    batching: WorkerHarness,
) -> None:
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

    # What is under way is finished, and no further message of its lease begun.
    worker.signal()
    batching.traces.wait_for("worker_stopping")
    batching.open_gate("first")
    batching.wait_until(lambda _: batching.group("drained").state == "due", "the end of a lease")
    worker.signal()

    assert worker.wait() == 0
    assert numbers(batching.traces.all("ended", group="drained")) == [0]
    for group, head in heads.items():
        view = batching.group(group)
        assert (view.head_id, view.state, view.deliveries) == (head, "due", 0)


# Crashes -------------------------------------------------------------------------------------


@pytest.mark.parametrize("topic", ["note", "batch"])
def test_failure_08_after_a_crash_each_message_goes_alone_and_only_the_guilty_one_is_poison(
    batching: WorkerHarness, topic: str
) -> None:
    batching.configure(MAX_CRASHES=2, ON_EXHAUSTED="dead_letter")
    batching.publish(topic, n=0)
    guilty = batching.publish("crash" if topic == "note" else topic, n=1, kill=True)
    batching.publish(topic, n=2)
    batching.start_worker("--batch", 10)

    for n in range(3):  # once with the others, then twice alone
        [*_, victim] = batching.traces.wait_for("started", n + 1, id=guilty)
        batching.bury(victim.pid)
    [dead] = batching.traces.wait_for("message_dead")
    batching.wait_until_drained()

    assert (dead.id, dead.reason) == (guilty, "poison")
    started = batching.traces.all("started")
    leases = [list(same) for _, same in itertools.groupby(started, lambda one: one.token)]
    assert [numbers(lease) for lease in leases[1:]] == [[0], [1], [1], [2]]
    assert [lease[0].crashes for lease in leases] == [0, 1, 0, 1, 0]


def test_where_one_crash_is_too_many_a_message_is_never_the_head_of_others(
    batching: WorkerHarness,
) -> None:
    batching.publish("batch.wary", n=0)
    guilty = batching.publish("batch.wary", n=1, kill=True)
    batching.publish("batch.wary", n=2)
    batching.start_worker("--batch", 10)
    [started] = batching.wait_for_started(n=1)
    batching.bury(started.pid)

    [halted] = batching.traces.wait_for("group_halted")

    assert (halted.id, halted.reason) == (guilty, "poison")
    assert calls_of(batching) == [[0], [1]]


def test_a_batch_handler_out_of_time_costs_its_process_and_its_messages_go_alone(
    batching: WorkerHarness,
) -> None:
    batching.publish_numbered("batch.overrun", ["g"], 4)
    worker = batching.start_worker()
    [called] = batching.traces.wait_for("called")
    batching.bury(called.pid)

    batching.wait_for_ended(4)

    assert calls_of(batching) == [[0, 1, 2], [0], [1], [2], [3]]
    assert tries(batching.traces.all("started"))[3:5] == [(0, 1, 2, 1), (1, 1, 1, 0)]
    assert len(batching.traces.all("message_failed")) == 1
    worker.wait_for_logged("a handler ran out of time")


# Lost leases -----------------------------------------------------------------------------------


def test_a_lease_that_is_lost_is_not_gone_on_with_and_all_its_messages_are_told(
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
    worker.wait_for_logged("the result was dropped")

    late = batching.wait_for_ended(6)
    for group, token in tokens.items():
        told = [trace for trace in lost if trace.group == group]
        assert [(trace.n, trace.token) for trace in told] == [(0, token), (1, token)]
        # What was finished before the loss is told as lost too: it is handled again.
        assert numbers([trace for trace in late if trace.group == group]) == [0, 1]
    assert "acked" not in batching.snapshot().counters


# Between two messages of a lease, in this process ------------------------------------------------


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> InFlight:
    """A lease of two messages whose first one is to be handled."""
    monkeypatch.setattr(handlers, "_handlers", {})
    handler("first", timeout=3600)(lambda delivery: None)
    handler("second", timeout=0.1)(lambda delivery: None)
    first, second = (JSONCodec().encode(topic, None, {}) for topic in ("first", "second"))
    rest = (Leased(b"1" * 32 + b"1".zfill(13) + b"0" * 13 + second),)
    lease = Lease("g", 1, "0" * 32, first, 0, 1, 0, 1, 0, rest)
    now = time.monotonic()
    return InFlight(get_config("default"), lease, now + 60, now, handles_all=True)


def test_the_time_of_one_message_is_not_held_against_the_next(held: InFlight) -> None:
    assert prepare(held)
    call(held)
    assert held.started_at is not None

    assert advance(held)

    assert held.handler is not None
    assert (held.handler.topic, held.started_at, held.settlement) == ("second", None, None)


def test_a_loss_between_two_messages_is_told_to_the_next_one(held: InFlight) -> None:
    seen: list[Delivery] = []

    def lose_meanwhile() -> bool:
        seen.extend(held.deliveries)
        mark_lost([held])
        return False

    held.is_stopping = lose_meanwhile
    assert prepare(held)
    call(held)

    assert advance(held)

    assert len(seen) == 1
    assert [delivery.lease_lost for delivery in held.current_batch] == [True]
