"""Tests for `capture_published`, `run_until_empty` and the in-memory server."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import importlib.util
import time
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import redis
from django.contrib.auth.models import Group
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, transaction
from django.dispatch import Signal
from django.test import TestCase, override_settings
from django.utils import translation

from groupqueue import (
    Delivery,
    Outgoing,
    Reject,
    Retry,
    apublish,
    apublish_many,
    get_queue,
    handler,
    handlers,
    publish,
    publish_many,
    registry,
)
from groupqueue.core.codec import Content
from groupqueue.exceptions import (
    ConfigurationError,
    CorruptMessage,
    GroupQueueError,
    HandlerError,
    InvalidMessage,
    Snooze,
    StaleLease,
    UnknownQueue,
)
from groupqueue.signals import group_halted, message_dead, message_expired, message_published
from groupqueue.testing import (
    NotEmpty,
    RunResult,
    arun_until_empty,
    capture_published,
    fake_redis,
    inline_worker,
    reset_fake_redis,
    run_until_empty,
)
from groupqueue.testing.capture import MessageCriteria, PublishedMessage
from groupqueue.transport.connections import _fake_server, get_async_transport, get_transport
from groupqueue.transport.diagnostics import preflight
from support.servers import Server, free_port
from tests.table_rows import row

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from pytest_django import Settings

# With the default backoff, a retry can become due while a slow machine is still running the test.
IN_MEMORY = {"CONNECTION": "groupqueue.testing.fake_redis", "BACKOFF": (60, 300)}
UNREACHABLE = {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}


@pytest.fixture(autouse=True)
def in_memory(settings: Settings) -> None:
    """Configure two queues on an empty in-memory Redis."""
    reset_fake_redis()
    settings.GROUPQUEUE = {"default": IN_MEMORY, "billing": IN_MEMORY}


@pytest.fixture
def no_redis(settings: Settings) -> None:
    """Point both queues at an unreachable server."""
    settings.GROUPQUEUE = {"default": UNREACHABLE, "billing": UNREACHABLE}


@pytest.fixture(autouse=True)
def handled(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Register only the "note" handler, and return the payloads it receives."""
    monkeypatch.setattr(registry, "_handlers", {})
    payloads: list[Any] = []

    @handler("note")
    def note(delivery: Delivery) -> None:
        payloads.append(delivery.payload)

    return payloads


def send(payload: object, group: str = "g", **options: Any) -> str:
    """Publish a message to the "note" topic."""
    return publish("note", payload, group=group, **options)


def register_failing_handler(
    error: BaseException, topic: str = "fail", **options: Any
) -> list[int]:
    """Register a handler that raises `error`, and return the list of its attempt numbers."""
    attempts: list[int] = []

    @handler(topic, **options)
    def fail(delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        raise error

    return attempts


@contextlib.contextmanager
def capture_signal(signal: Signal) -> Iterator[list[dict[str, Any]]]:
    """Record the arguments of each signal sent inside the block."""
    sent: list[dict[str, Any]] = []

    def receive(sender: object, signal: Signal, **arguments: Any) -> None:
        sent.append(arguments)

    signal.connect(receive)
    try:
        yield sent
    finally:
        signal.disconnect(receive)


def backlog(queue: str = "default") -> int:
    """Count the messages in a queue."""
    return sum(tier.messages for tier in get_queue(queue).snapshot().tiers)


# Capturing -------------------------------------------------------------------------------


def test_captured_message_is_decoded(no_redis: None) -> None:
    with capture_published() as published:
        message_id = publish(
            "orders.paid",
            {"lines": (1, 2)},
            group="order-17",
            queue="billing",
            priority=9,
            headers={"trace": "t1"},
        )

    (message,) = published
    assert message.id == message_id
    assert (message.queue, message.topic, message.group) == ("billing", "orders.paid", "order-17")
    assert message.payload == {"lines": [1, 2]}
    assert message.priority == 4
    assert message.headers == {"trace": "t1"}


async def test_all_publish_functions_are_captured(no_redis: None) -> None:
    with capture_published() as published:
        publish("a", 1, group="g")
        publish_many([Outgoing("b", 2, group="g"), Outgoing("c", 3, group="g")])
        await apublish("d", 4, group="g")
        await apublish_many([Outgoing("e", 5, group="g")])
        handlers.registered()["note"].publish(6, group="g")

    assert published.topics() == ["a", "b", "c", "d", "e", "note"]
    assert [message.payload for message in published] == [1, 2, 3, 4, 5, 6]


def test_ungrouped_message_is_captured_with_group_none(no_redis: None) -> None:
    with capture_published() as published:
        publish("a", 1, group=None)

    published.assert_published("a", group=None)


def test_options_are_captured(no_redis: None) -> None:
    noon = datetime.datetime(2100, 1, 1, 12, 0, 0, 123456, tzinfo=datetime.UTC)
    with capture_published() as published:
        send(1, delay=datetime.timedelta(hours=2), dedup_key="once", expires_in=90)
        send(2, eta=noon, hold=True)
        send(3, expires_in=0.5)
        send(4)
        send(5, width=3)

    later, held, expiring, plain, concurrent = published
    assert (later.delay, later.eta, later.hold, later.dedup_key) == (7200, None, False, "once")
    assert (held.delay, held.eta, held.hold) == (None, noon.replace(microsecond=123000), True)
    assert (expiring.expires_in, expiring.dedup_key) == (0.5, None)
    assert (plain.delay, plain.eta, plain.hold) == (None, None, False)
    assert published.matching(delay=7200) == [later]
    assert published.matching(delay=datetime.timedelta(hours=2)) == [later]
    assert published.matching(expires_in=datetime.timedelta(seconds=90)) == [later]
    assert published.matching(eta=noon) == published.matching(hold=True) == [held]
    assert published.matching(delay=None, eta=None, expires_in=None) == [plain, concurrent]
    assert published.matching(width=3) == [concurrent]
    assert plain.width is None
    assert str(later).endswith("payload 1, delay 7200.0, dedup_key 'once', expires_in 90.0")


class LineCodec:
    def encode(self, topic: str, payload: Any, headers: Any) -> bytes:
        return f"{topic}\n{payload}".encode()

    def decode(self, body: bytes) -> Content:
        topic, payload = body.decode().split("\n")
        return Content(topic, payload, {})


def test_capture_uses_the_queue_codec(settings: Settings) -> None:
    settings.GROUPQUEUE = {"default": UNREACHABLE | {"CODEC": LineCodec}}
    with capture_published() as published:
        publish("a", 17, group="g")

    assert published[0].payload == "17"


def test_capture_validates_messages(no_redis: None) -> None:
    with capture_published() as published, pytest.raises(InvalidMessage):
        publish("a", object(), group="g")

    published.assert_nothing_published()


def test_captured_publish_sends_message_published_signal(no_redis: None) -> None:
    with capture_signal(message_published) as sent, capture_published():
        message_id = publish("a", 1, group="g")

    assert [arguments["message_id"] for arguments in sent] == [message_id]


def test_messages_published_after_the_with_block_are_not_captured() -> None:
    with capture_published() as published:
        send(1)
    send(2)

    assert len(published) == 1
    assert backlog() == 1


def test_capturing_one_queue_does_not_affect_other_queues() -> None:
    with capture_published("billing") as published:
        send(1, queue="billing")
        send(2)

    assert [message.payload for message in published] == [1]
    assert (backlog("billing"), backlog("default")) == (0, 1)


async def test_capturing_one_queue_works_with_apublish() -> None:
    with capture_published("billing") as published:
        await apublish("note", 1, group="g", queue="billing")
        await apublish("note", 2, group="g")

    assert [message.payload for message in published] == [1]
    assert backlog() == 1
    await get_async_transport().close()


def test_capture_rejects_unknown_queue() -> None:
    with pytest.raises(UnknownQueue, match="'bills'"), capture_published("bills"):
        pass


def test_nested_captures_both_receive_messages(no_redis: None) -> None:
    with capture_published() as outer:
        send(1)
        with capture_published() as inner:
            send(2)
        send(3)

    assert [message.payload for message in outer] == [1, 2, 3]
    assert [message.payload for message in inner] == [2]


# Asserting -------------------------------------------------------------------------------


@pytest.fixture
def captured(no_redis: None) -> Iterator[Any]:
    with capture_published() as published:
        publish("orders.paid", {"id": 17}, group="order-17")
        publish("orders.paid", {"id": 18}, group="order-18", priority=2)
        publish("orders.sent", {"id": 17}, group="order-17", queue="billing", headers={"by": "x"})
        yield published


def test_matching_method_filters_captured_messages_by_any_field(captured: Any) -> None:
    assert captured.matching() == list(captured)
    assert captured.matching("orders.paid") == list(captured[:2])
    assert captured.matching(group="order-17") == [captured[0], captured[2]]
    assert captured.matching("orders.paid", payload={"id": 18}) == [captured[1]]
    assert captured.matching(priority=2) == [captured[1]]
    assert (
        captured.matching(queue="billing")
        == captured.matching(headers={"by": "x"})
        == [captured[2]]
    )
    assert captured.matching("orders.paid", group="order-19") == []


def test_matching_method_accepts_dates_and_decimals_as_criteria(no_redis: None) -> None:
    payload = {"at": datetime.date(2027, 3, 1), "lines": (1, Decimal("9.50"))}
    with capture_published() as published:
        publish("a", payload, group="g", headers={"for": datetime.timedelta(days=1)})

    assert published[0].payload == {"at": "2027-03-01", "lines": [1, "9.50"]}
    for criteria in [
        {"payload": payload},
        {"payload": published[0].payload},
        {"payload": {"at": mock.ANY, "lines": [1, "9.50"]}},
        {"headers": {"for": datetime.timedelta(days=1)}},
    ]:
        with row(criteria):
            assert published.matching("a", **criteria) == list(published)
    for payload in ({"at": mock.ANY}, {"at": datetime.date(2027, 3, 2)}):
        assert published.matching(payload=payload) == []


def test_assert_published_returns_matches(captured: Any) -> None:
    assert captured.assert_published("orders.paid") == list(captured[:2])
    assert captured.assert_published("orders.paid", count=2) == list(captured[:2])
    assert captured.assert_published("orders.paid", payload={"id": 17}, count=1) == [captured[0]]
    assert captured.assert_published("orders.lost", count=0) == []


def test_assertion_error_lists_expected_and_actual_messages(captured: Any) -> None:
    with pytest.raises(AssertionError) as failure:
        captured.assert_published("orders.paid", group="order-19", payload={"id": 19})

    summary, first, second, third = str(failure.value).splitlines()
    assert "group 'order-19', payload {'id': 19}" in summary
    assert first.endswith("group 'order-17', payload {'id': 17}")
    assert second.endswith("{'id': 18}, priority 2")
    assert third.endswith("queue 'billing', headers {'by': 'x'}")


def test_assertion_fails_on_wrong_count(captured: Any) -> None:
    for count, expected in [(1, "once"), (3, "3 times"), (0, "0 times")]:
        with row(count), pytest.raises(AssertionError, match=f"be published {expected}, found 2"):
            captured.assert_published("orders.paid", count=count)


def test_assertion_error_truncates_long_payloads(no_redis: None) -> None:
    with capture_published() as published:
        send("x" * 10_000)
    with pytest.raises(AssertionError) as failure:
        published.assert_nothing_published()

    assert "xxx…" in str(failure.value)
    assert len(str(failure.value)) < 500


def test_clear_discards_captured_messages(no_redis: None) -> None:
    with capture_published() as published:
        send(1)
        published.clear()
        published.assert_nothing_published()
        send(2)

    assert [message.payload for message in published] == [2]


# Capturing and transactions ----------------------------------------------------------------


@override_settings(GROUPQUEUE={"default": UNREACHABLE})
class CaptureInTestCaseTests(TestCase):
    """Tests for capturing messages inside a TestCase, whose transaction is never committed."""

    def test_message_is_captured_when_commit_hooks_run(self) -> None:
        with capture_published() as published, self.captureOnCommitCallbacks(execute=True):
            send(1)
            published.assert_nothing_published()

        assert [message.payload for message in published] == [1]

    def test_assertion_error_suggests_running_commit_hooks(self) -> None:
        with capture_published() as published:
            send(1)
            published.assert_nothing_published()
            with pytest.raises(AssertionError, match="captureOnCommitCallbacks"):
                published.assert_published("note")

    def test_message_published_with_on_commit_false_is_captured_immediately(self) -> None:
        with capture_published() as published:
            send(1, on_commit=False)

        published.assert_published("note", payload=1)

    def test_rolled_back_message_is_not_captured(self) -> None:
        with (
            capture_published() as published,
            self.captureOnCommitCallbacks(execute=True),
            contextlib.suppress(ZeroDivisionError),
            transaction.atomic(),
        ):
            send(1)
            raise ZeroDivisionError

        published.assert_nothing_published()


@pytest.mark.django_db(transaction=True)
def test_message_is_captured_only_when_the_transaction_commits(no_redis: None) -> None:
    with capture_published() as published:
        with transaction.atomic():
            send(1)
            published.assert_nothing_published()

        published.assert_published("note", payload=1, count=1)


# Running ---------------------------------------------------------------------------------


def test_every_due_message_is_handled(handled: list[Any]) -> None:
    publish_many([Outgoing("note", number, group=f"g{number % 3}") for number in range(30)])

    result = run_until_empty()

    assert result == RunResult(processed=30, failures=())
    assert sorted(handled) == list(range(30))
    assert backlog() == 0
    assert run_until_empty() == RunResult(processed=0, failures=())


def test_groups_are_served_round_robin_and_keep_their_message_order(handled: list[Any]) -> None:
    for payload in ("a1", "a2", "a3", "b1", "b2", "c1"):
        send(payload, group=payload[0])

    run_until_empty()

    assert handled == ["a1", "b1", "c1", "a2", "b2", "a3"]


def test_high_priority_group_is_handled_first_if_priority_share_is_one(
    handled: list[Any], settings: Settings
) -> None:
    settings.GROUPQUEUE = {"default": IN_MEMORY | {"PRIORITY_SHARE": 1}}
    send("later", group="a")
    send("now", group="b", priority=4)

    run_until_empty()

    assert handled == ["now", "later"]


def test_messages_published_by_handlers_are_handled(handled: list[Any]) -> None:
    @handler("count")
    def count(delivery: Delivery) -> None:
        if delivery.payload > 1:
            count.publish(delivery.payload - 1, group=delivery.group)
        send(delivery.payload)

    count.publish(3, group="counting")

    assert run_until_empty().processed == 6
    assert handled == [3, 2, 1]


def test_async_handlers_are_run(handled: list[Any]) -> None:
    @handler("async")
    async def handle(delivery: Delivery) -> None:
        handled.append(delivery.payload)
        await apublish("note", "from a coroutine", group=delivery.group)

    publish("async", "async", group="g")

    assert run_until_empty().processed == 2
    assert handled == ["async", "from a coroutine"]


def test_only_the_named_queue_is_run(handled: list[Any]) -> None:
    send(1)
    send(2, queue="billing")

    run_until_empty("billing")

    assert handled == [2]
    assert backlog("default") == 1


def test_run_rejects_unknown_queue() -> None:
    with pytest.raises(UnknownQueue, match="'bills'"):
        run_until_empty("bills")


def test_run_until_empty_skips_paused_group(handled: list[Any]) -> None:
    send(1)
    get_queue().pause("g")

    assert run_until_empty(advance_parked=True).processed == 0
    get_queue().resume("g")
    assert run_until_empty().processed == 1


def test_leased_group_is_skipped(handled: list[Any]) -> None:
    send(1)
    lease = get_transport().claim("somebody", 30)
    assert lease is not None

    assert run_until_empty(advance_parked=True).processed == 0
    get_transport().nack(lease)
    assert run_until_empty().processed == 1


# Failures ----------------------------------------------------------------------------------


def test_handler_error_is_raised_after_settlement(handled: list[Any]) -> None:
    error = ZeroDivisionError("by zero")
    register_failing_handler(error)
    publish("fail", 1, group="bad")
    send(2, group="good")

    with pytest.raises(ZeroDivisionError, match="by zero") as excinfo:
        run_until_empty()

    assert excinfo.value is error
    [note] = error.__notes__
    for detail in ("'fail'", "'bad'", "attempt 1", "retry"):
        assert detail in note
    (parked,) = get_queue().snapshot().parked
    assert (parked.group, parked.failures) == ("bad", 1)
    assert parked.last_error == "ZeroDivisionError: by zero"
    assert handled == []
    assert run_until_empty().processed == 1


def test_async_handler_error_is_raised() -> None:
    error = ZeroDivisionError("by zero")

    @handler("async")
    async def fail(delivery: Delivery) -> None:
        raise error

    publish("async", 1, group="g")
    with pytest.raises(ZeroDivisionError) as excinfo:
        run_until_empty()

    assert excinfo.value is error


def test_failures_are_collected_if_raise_errors_is_false(handled: list[Any]) -> None:
    error = ZeroDivisionError("by zero")
    register_failing_handler(error, backoff=(8, 8))
    message_id = publish("fail", 1, group="bad")
    send(2, group="good")

    result = run_until_empty(raise_errors=False)

    assert (result.processed, result.failed) == (1, 1)
    (failure,) = result.failures
    assert (failure.message_id, failure.group, failure.topic) == (message_id, "bad", "fail")
    assert (failure.attempt, failure.outcome, failure.error) == (1, "retry", error)
    assert failure.parked_seconds is not None
    assert 4 <= failure.parked_seconds <= 8


def test_group_halts_when_message_exhausts_its_attempts() -> None:
    register_failing_handler(ZeroDivisionError(), max_attempts=1)
    publish("fail", 1, group="bad")
    send(2, group="bad")

    with capture_signal(group_halted) as halts:
        result = run_until_empty(raise_errors=False)

    assert [failure.outcome for failure in result.failures] == ["halt"]
    assert result.failures[0].parked_seconds is None
    assert [halt["reason"] for halt in halts] == ["max_attempts"]
    (held,) = get_queue().snapshot().held
    assert (held.group, held.state, held.depth) == ("bad", "halted", 2)


def test_group_continues_after_dead_letter(handled: list[Any]) -> None:
    register_failing_handler(ZeroDivisionError(), max_attempts=1, on_exhausted="dead_letter")
    publish("fail", 1, group="bad")
    send(2, group="bad")

    with capture_signal(message_dead) as dead:
        result = run_until_empty(raise_errors=False)

    assert [failure.outcome for failure in result.failures] == ["dead"]
    assert [dead_letter["reason"] for dead_letter in dead] == ["max_attempts"]
    assert handled == [2]


@pytest.mark.parametrize("use_real_server", [pytest.param(False, marks=pytest.mark.long), True])
def test_large_group_is_fully_dead_lettered(
    handled: list[Any],
    settings: Settings,
    default_server: Server,
    default_client: redis.Redis,
    *,
    use_real_server: bool,
) -> None:
    if use_real_server:
        settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url}}
    register_failing_handler(ZeroDivisionError(), max_attempts=1, on_exhausted="dead_letter_group")
    publish("fail", 0, group="bad")
    publish_many(Outgoing("note", number, group="bad") for number in range(2500))
    send("live", group="good")

    with capture_signal(message_dead) as dead:
        result = run_until_empty(raise_errors=False)

    assert [failure.outcome for failure in result.failures] == ["dead_group"]
    assert (result.processed, handled, backlog()) == (1, ["live"], 0)
    assert [dead_letter["reason"] for dead_letter in dead] == ["max_attempts", *["group"] * 2500]
    assert {dead_letter["group"] for dead_letter in dead} == {"bad"}
    assert (dead[-1]["delivery"], dead[-1]["queue"]) == (None, "default")


def test_on_error_policies_are_applied(handled: list[Any]) -> None:
    attempts: list[int] = []

    @handler(
        "sort",
        max_attempts=3,
        on_exhausted="halt",
        on_error={
            ValueError: "dead_letter",
            OSError: {"max_attempts": 2, "on_exhausted": "dead_letter_group"},
            KeyError: "retry",
        },
    )
    def sort(delivery: Delivery) -> None:
        attempts.append(delivery.attempt)
        raise {
            "value": ValueError,
            "unicode": UnicodeError,  # a ValueError
            "time": TimeoutError,  # an OSError
            "key": KeyError,
            "other": ZeroDivisionError,
        }[delivery.payload]

    outcomes = {}
    for payload in ("value", "unicode", "time", "key", "other"):
        sort.publish(payload, group=payload)
        send("behind", group=payload)
        result = run_until_empty(advance_parked=True, raise_errors=False)
        outcomes[payload] = [failure.outcome for failure in result.failures]

    assert outcomes == {
        "value": ["dead"],
        "unicode": ["dead"],
        "time": ["retry", "dead_group"],
        "key": ["retry", "retry", "halt"],
        "other": ["retry", "retry", "halt"],
    }
    # Only the "dead" outcome lets the next message in the group run.
    assert handled == ["behind", "behind"]
    assert [dead_letter.reason for dead_letter in get_queue().dead_letters().letters] == [
        "group",
        "max_attempts",
        "max_attempts",
        "max_attempts",
    ]


def test_retries_stop_when_max_block_is_reached(handled: list[Any]) -> None:
    register_failing_handler(
        ZeroDivisionError(),
        max_attempts=100,
        backoff=(30, 30),
        max_block=70,
        on_exhausted="dead_letter",
    )
    publish("fail", 1, group="g")
    send("behind")

    started = time.monotonic()
    *retries, last = run_until_empty(advance_parked=True, raise_errors=False).failures
    elapsed = time.monotonic() - started

    # The last delay is shortened to end at max_block, followed by one final attempt.
    assert {failure.outcome for failure in retries} == {"retry"}
    assert 65 - elapsed <= sum(failure.parked_seconds or 0 for failure in retries) <= 75
    assert (last.outcome, handled) == ("dead", ["behind"])
    (dead_letter,) = get_queue().dead_letters().letters
    assert dead_letter.reason == "max_block"


def test_retry_reject_and_snooze_are_reported_instead_of_reraised() -> None:
    for exception, outcome, parked_seconds in CONTROL_EXCEPTIONS:
        reset_fake_redis()
        attempts = register_failing_handler(exception)
        publish("fail", 1, group="g")

        (failure,) = run_until_empty().failures

        assert attempts == [1]
        assert (type(failure.error), failure.outcome) == (type(exception), outcome)
        assert failure.parked_seconds == parked_seconds, exception


CONTROL_EXCEPTIONS = [
    (Snooze(30), "release", 30),
    (Retry(delay=60), "retry", 60),
    (Reject("no such order"), "halt", None),
]


def test_failing_message_does_not_block_a_concurrent_group(handled: list[Any]) -> None:
    attempts = register_failing_handler(Retry(delay=60), max_attempts=3)
    publish("fail", 1, group="wide", width=2)
    send(2, group="wide")
    publish("unknown.topic", 3, group="wide")
    send(4, group="wide")

    result = run_until_empty(raise_errors=False, advance_parked=True)

    assert handled == [2, 4]
    assert attempts == [1, 2, 3]
    assert {failure.group for failure in result.failures} == {"wide"}
    assert sorted(failure.outcome for failure in result.failures) == [
        "halt",
        "release",
        "retry",
        "retry",
    ]
    assert get_queue().explain("wide").group.started == 2


def test_run_until_empty_raises_handler_error_for_topic_without_handler() -> None:
    publish("unknown.topic", 1, group="g")

    with pytest.raises(HandlerError, match=r"no handler for topic 'unknown\.topic'"):
        run_until_empty()

    (parked,) = get_queue().snapshot().parked
    assert (parked.group, parked.deliveries) == ("g", 0)


def test_advance_parked_does_not_retry_a_message_that_has_no_handler(handled: list[Any]) -> None:
    publish("unknown.topic", 1, group="g")
    send(2, group="good")

    result = run_until_empty(raise_errors=False, advance_parked=True)

    assert result.processed == 1
    assert [failure.outcome for failure in result.failures] == ["release"]


def test_run_until_empty_raises_error_for_corrupt_message() -> None:
    get_transport().publish("g", b"corrupt")

    with pytest.raises(CorruptMessage):
        run_until_empty()

    assert [held.held_reason for held in get_queue().snapshot().held] == ["corrupt"]


def test_poison_message_is_reported(handled: list[Any]) -> None:
    handler("poison", max_crashes=1)(lambda delivery: handled.append("poison"))
    publish("poison", 1, group="g")
    assert get_transport().claim("crashing", 0.001) is not None
    result = run_until_empty(raise_errors=False)
    while not result.failures:  # Wait for the lease to expire.
        result = run_until_empty(raise_errors=False)

    (failure,) = result.failures
    assert failure.outcome == "halt"
    assert type(failure.error) is GroupQueueError
    assert handled == []


def test_lost_lease_is_reported() -> None:
    @handler("careless")
    def handle(delivery: Delivery) -> None:
        reset_fake_redis()

    publish("careless", 1, group="g")
    with pytest.raises(StaleLease):
        run_until_empty()

    publish("careless", 1, group="g")
    result = run_until_empty(raise_errors=False)
    assert [failure.outcome for failure in result.failures] == ["lost"]


# Batches -------------------------------------------------------------------------------------


def register_batch_handler(
    size: int, *, fails_at: int | None = None, error: BaseException | None = None, **options: Any
) -> list[list[int]]:
    """Register a batch handler that acknowledges each delivery, and return its call log."""
    calls: list[list[int]] = []

    @handler("batch", batch=size, **options)
    def handle_batch(deliveries: list[Delivery]) -> None:
        calls.append([delivery.payload for delivery in deliveries])
        for delivery in deliveries:
            if delivery.payload == fails_at and delivery.attempt == 1:
                raise error or RuntimeError("out of paint")
            delivery.acknowledge()

    return calls


def publish_batch(count: int, group: str = "g") -> None:
    publish_many(Outgoing("batch", n, group=group) for n in range(count))


def test_batch_handler_receives_batches(handled: list[Any]) -> None:
    calls = register_batch_handler(3)
    publish_batch(4)
    publish_batch(2, "other")
    send("between")
    publish("batch", 4, group="g")

    result = run_until_empty()

    assert sorted(calls) == [[0, 1], [0, 1, 2], [3], [4]]
    assert handled == ["between"]
    assert (result.processed, result.failures) == (8, ())
    assert backlog() == 0


async def test_async_batch_handler_receives_batches() -> None:
    calls: list[list[int]] = []

    @handler("batch", batch=10)
    async def handle_batch(deliveries: list[Delivery]) -> None:
        calls.append([delivery.payload for delivery in deliveries])

    await apublish_many(Outgoing("batch", n, group="g") for n in range(3))

    assert (await arun_until_empty()).processed == 3
    assert calls == [[0, 1, 2]]


@pytest.mark.parametrize("is_async", [False, True])
def test_handlers_inherit_context_variables_from_the_test_but_cannot_change_them(
    *, is_async: bool
) -> None:
    seen: list[str | None] = []

    def change(delivery: Delivery) -> None:
        seen.append(translation.get_language())
        translation.activate("fr")

    async def change_async(delivery: Delivery) -> None:
        change(delivery)

    handler("context.changed")(change_async if is_async else change)
    publish_many(Outgoing("context.changed", n, group="g") for n in range(2))

    with translation.override("de"):
        run_until_empty()
        assert translation.get_language() == "de"

    assert seen == ["de", "de"]


def test_batch_failure_applies_to_first_unacknowledged_message() -> None:
    calls = register_batch_handler(5, fails_at=2)
    ids = [publish("batch", n, group="g") for n in range(4)]

    result = run_until_empty(raise_errors=False, advance_parked=True)

    assert calls == [[0, 1, 2, 3], [2], [3]]
    assert result.processed == 4
    (failure,) = result.failures
    assert (failure.message_id, failure.attempt, failure.outcome) == (ids[2], 1, "retry")
    assert isinstance(failure.error, RuntimeError)


def test_batch_error_preserves_earlier_acknowledgements() -> None:
    register_batch_handler(5, fails_at=2)
    publish_batch(4)

    with pytest.raises(RuntimeError, match="out of paint") as excinfo:
        run_until_empty()

    assert backlog() == 2
    assert "attempt 1, outcome: retry" in excinfo.value.__notes__[0]


def test_retry_reject_and_snooze_in_a_batch_apply_to_the_failing_message() -> None:
    for exception, outcome, parked_seconds in CONTROL_EXCEPTIONS:
        reset_fake_redis()
        register_batch_handler(5, fails_at=1, error=exception)
        ids = [publish("batch", n, group="g") for n in range(3)]

        result = run_until_empty()

        (failure,) = result.failures
        assert result.processed == 1
        assert (failure.message_id, failure.topic, failure.outcome) == (ids[1], "batch", outcome)
        assert failure.parked_seconds == parked_seconds, exception


def test_limit_counts_each_message_in_a_batch() -> None:
    calls = register_batch_handler(4)
    publish_batch(10)

    with pytest.raises(NotEmpty) as excinfo:
        run_until_empty(limit=6)

    assert calls == [[0, 1, 2, 3], [4, 5]]
    assert excinfo.value.result.processed == 6
    assert backlog() == 4
    assert run_until_empty(limit=4).processed == 4


def test_lost_batch_lease_is_reported_as_a_failure_of_the_first_message() -> None:
    @handler("batch", batch=5)
    def handle_batch(deliveries: list[Delivery]) -> None:
        reset_fake_redis()

    first = publish("batch", 0, group="g")
    publish("batch", 1, group="g")

    result = run_until_empty(raise_errors=False)

    assert result.processed == 0
    assert [(failure.message_id, failure.outcome) for failure in result.failures] == [
        (first, "lost")
    ]


def test_message_is_released_if_its_handler_is_interrupted() -> None:
    for interruption in (KeyboardInterrupt(), pytest.fail.Exception("failed")):
        reset_fake_redis()
        attempts = register_failing_handler(interruption)
        publish("fail", 1, group="g")

        for _ in range(2):
            with pytest.raises(type(interruption)):
                run_until_empty()

        assert attempts == [1, 1], interruption
        (due,) = get_queue().snapshot().waiting
        assert (due.group, due.deliveries) == ("g", 0)


# Time and limits ---------------------------------------------------------------------------


def test_parked_groups_are_handled_early_only_with_advance_parked() -> None:
    attempts = register_failing_handler(Retry(delay=3600), max_attempts=3)
    publish("fail", 1, group="g")

    assert run_until_empty().failed == 1
    assert run_until_empty().failed == 0
    assert [failure.outcome for failure in run_until_empty(advance_parked=True).failures] == [
        "retry",
        "halt",
    ]
    assert attempts == [1, 2, 3]


def test_advance_parked_preserves_relative_due_times(handled: list[Any]) -> None:
    @handler("wait")
    def wait(delivery: Delivery) -> None:
        handled.append((delivery.group, delivery.attempt))
        if delivery.attempt <= len(delivery.payload):
            raise Retry(delay=delivery.payload[delivery.attempt - 1])

    # Group "a" is due after 100 and 200 seconds. Group "b" is due between those times.
    wait.publish([100, 100], group="a")
    wait.publish([150], group="b")

    result = run_until_empty(advance_parked=True)

    assert handled == [("a", 1), ("b", 1), ("a", 2), ("b", 2), ("a", 3)]
    assert (result.processed, result.failed) == (2, 3)


def test_advance_parked_option_delivers_scheduled_messages_in_order(handled: list[Any]) -> None:
    send("held", group="held", delay=7200, hold=True)
    send("behind it", group="held")
    send("in an hour", delay=3600)
    send("tomorrow", eta=datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1))
    send("now")

    assert run_until_empty().processed == 1
    assert run_until_empty(advance_parked=True).processed == 4

    assert handled == ["now", "in an hour", "held", "behind it", "tomorrow"]
    assert get_queue().scheduled().total == 0
    assert backlog() == 0


def test_advance_parked_option_skips_rate_limit_delays(
    handled: list[Any], settings: Settings
) -> None:
    for rate in ["1/m", {"group": "1/m"}, {"queue": "1/m:2", "group": "1/h"}]:
        reset_fake_redis()
        handled.clear()
        settings.GROUPQUEUE = {"default": IN_MEMORY | {"RATE": rate}}
        for number in range(3):
            send(number, group="g")

        assert run_until_empty().processed == 1, rate
        assert run_until_empty().processed == 0
        assert run_until_empty(advance_parked=True).processed == 2

        assert handled == [0, 1, 2]


def test_advance_parked_continues_past_a_paused_group(
    handled: list[Any],
) -> None:
    get_queue().pause("paused")
    send("never", group="paused", delay=60)
    send("later", delay=3600)

    assert run_until_empty(advance_parked=True).processed == 1

    assert handled == ["later"]
    assert backlog() == 1


def test_advance_parked_terminates_with_corrupt_scheduled_data(handled: list[Any]) -> None:
    message_id = send(1, delay=60)
    fake_redis().hset("gq:{default:0}:scheduled:data", message_id, "foreign")

    assert run_until_empty(advance_parked=True).processed == 0


def test_signal_is_sent_when_a_message_expires(
    handled: list[Any], settings: Settings, default_server: Server, default_client: redis.Redis
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url}}
    message_id = send(1, delay=60, expires_in=0.001)
    send(2, group="other")

    with capture_signal(message_expired) as expired:
        result = run_until_empty(advance_parked=True)

    assert (result.processed, handled) == (1, [2])
    assert expired == [{"message_id": message_id, "group": "g", "queue": "default"}]


def test_advance_parked_option_skips_delays_on_a_real_server(
    handled: list[Any], settings: Settings, default_server: Server, default_client: redis.Redis
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": default_server.url}}
    attempts = register_failing_handler(Retry(delay=3600), max_attempts=3)
    publish("fail", 1, group="g")
    send(2, group="good")
    send(3, group="scheduled", delay=9000)
    send(4, group="held", delay=9900, hold=True)

    result = run_until_empty(advance_parked=True)

    assert attempts == [1, 2, 3]
    assert (result.processed, result.failed, handled) == (3, 3, [2, 3, 4])


def test_message_is_handled_even_if_it_becomes_due_just_before_the_clock_advances(
    handled: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    message_id = send(1, delay=60)
    advance_clock = inline_worker._InlineWorker._advance_clock

    def make_due_then_advance(run: inline_worker._InlineWorker) -> int:
        get_transport().client.zadd("gq:{default:0}:scheduled", {message_id: 0}, xx=True)
        return advance_clock(run)

    monkeypatch.setattr(inline_worker._InlineWorker, "_advance_clock", make_due_then_advance)

    assert run_until_empty(advance_parked=True).processed == 1
    assert handled == [1]


def test_limit_stops_a_publish_loop() -> None:
    @handler("again")
    def again(delivery: Delivery) -> None:
        again.publish(None, group="g")

    again.publish(None, group="g")
    with pytest.raises(NotEmpty, match=r"'default'.* 10 ") as excinfo:
        run_until_empty(limit=10)

    assert excinfo.value.result == RunResult(processed=10, failures=())
    (due,) = get_queue().snapshot().waiting
    assert (due.depth, due.deliveries) == (1, 0)


def test_limit_stops_a_retry_loop() -> None:
    register_failing_handler(Retry(), max_attempts=1000)
    publish("fail", 1, group="g")

    with pytest.raises(NotEmpty) as excinfo:
        run_until_empty(limit=4, advance_parked=True)

    assert excinfo.value.result.failed == 4


def test_run_until_empty_succeeds_if_message_count_equals_limit() -> None:
    publish_many([Outgoing("note", number, group="g") for number in range(10)])

    assert run_until_empty(limit=10).processed == 10


# Coroutines --------------------------------------------------------------------------------


async def test_arun_until_empty_runs_sync_and_async_handlers(handled: list[Any]) -> None:
    @handler("async")
    async def handle(delivery: Delivery) -> None:
        handled.append(delivery.payload)
        await apublish("note", "from a coroutine", group=delivery.group)

    await apublish("async", "async", group="g")
    await apublish("note", "sync", group="h")

    result = await arun_until_empty()

    assert result.processed == 3
    assert sorted(handled) == ["async", "from a coroutine", "sync"]
    await get_async_transport().close()


async def test_arun_until_empty_forwards_options_and_errors() -> None:
    register_failing_handler(ZeroDivisionError())
    publish("fail", 1, group="g")

    with pytest.raises(ZeroDivisionError):
        await arun_until_empty()
    with pytest.raises(NotEmpty):
        await arun_until_empty(limit=0, advance_parked=True)
    assert (await arun_until_empty(advance_parked=True, raise_errors=False)).failed == 4


async def test_run_until_empty_fails_in_an_event_loop() -> None:
    with pytest.raises(SynchronousOnlyOperation, match=r"after the block.*await arun_until_empty"):
        run_until_empty()


# The database ------------------------------------------------------------------------------


def hook(calls: list[Any], payload: object) -> Callable[[], None]:
    """Return a commit hook that records its call."""
    return functools.partial(calls.append, payload)


@override_settings(GROUPQUEUE={"default": IN_MEMORY})
class RunInTestCaseTests(TestCase):
    """Tests for running handlers inside a TestCase, whose transaction is never committed."""

    @classmethod
    def setUpTestData(cls) -> None:
        Group.objects.create(name="from the class")

    def setUp(self) -> None:
        reset_fake_redis()
        self.calls: list[Any] = []

        @handler("save")
        def save(delivery: Delivery) -> None:
            Group.objects.create(name=delivery.payload)
            with transaction.atomic():
                transaction.on_commit(hook(self.calls, "hook"))
                send("saved")

        @handler("asave")
        async def asave(delivery: Delivery) -> None:
            await Group.objects.acreate(name=delivery.payload)

        @handler("break")
        def fail(delivery: Delivery) -> None:
            with transaction.atomic():
                Group.objects.create(name=delivery.payload)
                send("never")
                raise ZeroDivisionError

    def names(self) -> list[str]:
        """Return the names of the groups in the database."""
        return list(Group.objects.order_by("pk").values_list("name", flat=True))

    def test_handlers_share_the_test_transaction(self) -> None:
        Group.objects.create(name="from the test")
        publish("save", "sync", group="g", on_commit=False)
        publish("asave", "async", group="g", on_commit=False)

        run_until_empty()

        assert connection.in_atomic_block
        assert self.names() == ["from the class", "from the test", "sync", "async"]

    def test_rows_do_not_leak_between_tests(self) -> None:
        assert self.names() == ["from the class"]

    def test_messages_published_in_the_test_transaction_are_handled(self) -> None:
        publish("save", "sync", group="g")

        assert run_until_empty().processed == 2
        assert self.names() == ["from the class", "sync"]

    def test_message_is_not_published_twice_when_commit_hooks_are_captured(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            publish("save", "sync", group="g")
            assert run_until_empty().processed == 2
        assert run_until_empty().processed == 0

    def test_handler_commit_hooks_run_once(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            publish("save", "sync", group="g", on_commit=False)
            run_until_empty()

        assert self.calls == ["hook"]

    def test_unrelated_commit_hooks_are_not_run(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(hook(self.calls, "of the test"))
            publish("save", "sync", group="g")
            run_until_empty()
            assert self.calls == ["hook"]

        assert self.calls == ["hook", "of the test"]

    def test_handler_rollback_discards_rows_and_messages(self) -> None:
        publish("break", "broken", group="g")

        result = run_until_empty(raise_errors=False)

        assert (result.processed, result.failed) == (0, 1)
        assert self.names() == ["from the class"]
        assert backlog() == 1

    def test_message_published_in_an_atomic_block_is_not_handled_until_the_block_exits(
        self,
    ) -> None:
        with transaction.atomic():
            publish("save", "sync", group="g")
            assert run_until_empty().processed == 0
            publish("save", "immediate", group="g", on_commit=False)
            assert run_until_empty().processed == 1
            assert self.calls == []

        assert run_until_empty().processed == 3

    def test_commit_hook_error_is_raised_unless_the_hook_is_registered_as_robust(self) -> None:
        def fail() -> None:
            raise ZeroDivisionError

        @handler("hooked")
        def hooked(delivery: Delivery) -> None:
            transaction.on_commit(fail, robust=delivery.payload)

        publish("hooked", False, group="g")
        with pytest.raises(ZeroDivisionError):
            run_until_empty()
        assert backlog() == 1

        reset_fake_redis()
        publish("hooked", True, group="g")
        with self.assertLogs("groupqueue", "ERROR"):
            assert run_until_empty().processed == 1

    def test_messages_from_handlers_can_be_captured(self) -> None:
        publish("save", "sync", group="g", on_commit=False)

        with capture_published() as published:
            assert run_until_empty().processed == 1

        published.assert_published("note", payload="saved", group="g", count=1)


@pytest.mark.django_db(transaction=True)
def test_handler_changes_are_committed_when_the_test_has_no_transaction(handled: list[Any]) -> None:
    calls: list[Any] = []

    @handler("save")
    def save(delivery: Delivery) -> None:
        with transaction.atomic():
            Group.objects.create(name=delivery.payload)
            transaction.on_commit(hook(calls, "hook"))
            send("saved")

    with transaction.atomic():
        save.publish("sync", group="g")
        assert run_until_empty().processed == 0
    before = connection.connection

    assert run_until_empty().processed == 2
    assert connection.connection is before
    assert (calls, handled) == (["hook"], ["saved"])
    assert Group.objects.filter(name="sync").exists()


@pytest.mark.django_db
def test_messages_published_in_a_pytest_django_transaction_are_handled(handled: list[Any]) -> None:
    send(1)

    assert run_until_empty().processed == 1
    assert handled == [1]


# The in-memory server ------------------------------------------------------------


def test_queues_share_one_fake_server() -> None:
    send(1)
    send(2, queue="billing")

    assert len(fake_redis().keys("gq:{default:0}:q:*")) == 1
    assert len(fake_redis().keys("gq:{billing:0}:q:*")) == 1

    reset_fake_redis()
    assert fake_redis().keys("*") == []


async def test_fake_server_supports_async_transport() -> None:
    await apublish("note", 1, group="g")
    transport = get_async_transport()

    lease = await transport.claim("worker", 30)
    assert lease is not None
    assert lease.payload == b'["note",1]'
    assert await transport.wait_for_wakeup(0.01)
    assert not await transport.wait_for_wakeup(0.01)
    assert await transport.ack(lease) == 0
    await transport.close()


def test_fake_server_supports_queue_operations() -> None:
    send(1)
    queue = get_queue()

    assert queue.pause("g", "debugging")
    assert [group.held_reason for group in queue.snapshot().held] == ["debugging"]
    assert queue.resume("g")


def test_preflight_warns_when_server_info_is_unavailable() -> None:
    [finding] = preflight.check_queue("default")

    assert (finding.id, finding.level) == ("not-known", "warning")


def test_missing_dependency_error_says_which_extra_to_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    find_spec = importlib.util.find_spec
    for missing in ("fakeredis", "lupa"):
        _fake_server.cache_clear()
        with monkeypatch.context() as patched:
            patched.setattr(
                importlib.util,
                "find_spec",
                lambda name, missing=missing: None if name == missing else find_spec(name),
            )
            with pytest.raises(
                ConfigurationError, match=rf'{missing}: pip install "groupqueue\[testing\]"'
            ):
                get_transport("default")


def test_assertion_rejects_unknown_keyword_argument() -> None:
    with capture_published() as published, pytest.raises(TypeError, match=r"'prio'.*priority"):
        published.assert_published("orders.paid", prio=1, count=0)


def test_assertions_can_match_on_every_message_field_besides_the_topic() -> None:
    names = {field.name for field in dataclasses.fields(PublishedMessage)}

    assert set(MessageCriteria.__annotations__) == names - {"topic"}
