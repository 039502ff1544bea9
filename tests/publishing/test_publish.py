"""Tests for validating, encoding and sending messages."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest
import redis
from django.dispatch import Signal

from groupqueue import (
    Outgoing,
    apublish,
    apublish_many,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.core.codec import Content, JSONCodec
from groupqueue.core.messages import split_element
from groupqueue.exceptions import (
    InvalidMessage,
    PartlyPublished,
    PayloadTooLarge,
    ServerUnavailable,
    UnknownQueue,
)
from groupqueue.signals import message_published
from groupqueue.transport.connections import get_async_transport
from support.servers import free_port
from tests.recording_transport import Recorder, recording
from tests.table_rows import row

if TYPE_CHECKING:
    from pytest_django import Settings

URL = f"redis://127.0.0.1:{free_port()}/0"

# These tests have no database access, because publishing outside a transaction must not need it.


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    return recording(monkeypatch)


class Event(NamedTuple):
    """The arguments of a `message_published` signal."""

    sender: object
    message_id: str
    group: str
    topic: str
    queue: str


@pytest.fixture
def events() -> Iterator[list[Event]]:
    """The recorded `message_published` signals, in the order they were sent."""
    received: list[Event] = []

    def receive(sender: object, signal: Signal, **arguments: str) -> None:
        received.append(Event(sender, **arguments))

    message_published.connect(receive)
    yield received
    message_published.disconnect(receive)


# One message -----------------------------------------------------------------------------


def test_publish_outside_transaction_sends_immediately(recorder: Recorder) -> None:
    message_id = publish("orders.paid", {"id": 17}, group="order-17", priority=3)

    ((queue, (envelope,)),) = recorder.calls
    assert queue == "default"
    assert envelope.id == message_id
    assert (envelope.group, envelope.tier) == ("order-17", 3)
    assert JSONCodec().decode(envelope.body) == Content("orders.paid", {"id": 17}, {})


def test_publishing_to_topic_without_handler_logs_one_warning(
    recorder: Recorder, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(registry, "MAX_WARNED_TOPICS", 10)  # See conftest.py.
    monkeypatch.setattr(registry, "_warned_topics", set())
    monkeypatch.setattr(registry, "_handlers", {"orders.paid": print})
    for topic in ("orders.piad", "orders.paid", "orders.piad"):
        publish(topic, 1, group="g")

    [warning] = [record for record in caplog.records if record.name == "groupqueue"]
    assert "'orders.piad'" in warning.getMessage()

    # No warning in a publish-only project. The built-in task handlers don't count.
    for registered in ({}, {"django.tasks": publish}):
        monkeypatch.setattr(registry, "_handlers", registered)
        publish("orders.shipped", 1, group="g")
    assert len(caplog.records) == 1


def test_ungrouped_message_gets_its_own_group(recorder: Recorder) -> None:
    first = publish("orders.paid", 1, group=None)
    second = publish("orders.paid", 2, group=None)

    assert [envelope.group for _, (envelope,) in recorder.calls] == [first, second]


def test_group_is_required(recorder: Recorder) -> None:
    with pytest.raises(TypeError, match="group"):
        publish("orders.paid", 1)  # type: ignore[call-arg]
    assert recorder.calls == []


def test_default_priority_setting_applies_when_priority_is_omitted(
    settings: Settings, recorder: Recorder
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": URL, "DEFAULT_PRIORITY": 2}}

    publish("a", None, group="g")
    publish("a", None, group="g", priority=0)

    assert [envelope.tier for _, (envelope,) in recorder.calls] == [2, 0]


def test_priority_is_clamped(recorder: Recorder) -> None:
    for priority, tier in [(-3, 0), (4, 4), (99, 4)]:
        publish("a", None, group="g", priority=priority)

        assert recorder.calls[-1][1][0].tier == tier, priority


def test_mutating_payload_after_publish_has_no_effect(recorder: Recorder) -> None:
    payload = {"id": 17}
    headers = {"trace": "t1"}

    publish("a", payload, group="g", headers=headers)
    payload["id"] = 18
    headers.clear()

    content = JSONCodec().decode(recorder.calls[0][1][0].body)
    assert (content.payload, content.headers) == ({"id": 17}, {"trace": "t1"})


def test_configured_codec_encodes_the_message(settings: Settings, recorder: Recorder) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": URL, "CODEC": UppercaseCodec()}}

    publish("a", "quiet", group="g")

    assert recorder.calls[0][1][0].body == b"A QUIET"


class UppercaseCodec(JSONCodec):
    def encode(self, topic: str, payload: Any, headers: Any) -> bytes:
        return f"{topic} {payload}".upper().encode()


# Validation ------------------------------------------------------------

CYCLE: list[object] = []
CYCLE.append(CYCLE)

INVALID_MESSAGES = [
    ({"priority": 1.5}, r"priority.*integer.*1\.5"),
    ({"priority": "high"}, "priority.*integer.*'high'"),
    ({"priority": True}, "priority.*integer.*True"),
    ({"group": ""}, "group.*512"),
    ({"group": "g" * 513}, "group.*513"),
    ({"group": "ü" * 257}, "group.*514"),
    ({"group": 17}, "group.*str.*17"),
    ({"group": b"g"}, "group.*str.*b'g'"),
    ({"group": "\ud800"}, "group.*UTF-8"),
    ({"topic": ""}, "topic.*200"),
    ({"topic": "t" * 201}, "topic.*201"),
    ({"topic": None}, "topic.*str.*None"),
    ({"payload": object()}, "'orders.paid'.*type object"),
    ({"payload": {"a": {1, 2}}}, "'orders.paid'.*type set"),
    ({"payload": b"bytes"}, "'orders.paid'.*type bytes"),
    ({"payload": [float("nan")]}, "'orders.paid'.*JSON"),
    ({"payload": float("-inf")}, "'orders.paid'.*JSON"),
    ({"payload": "\ud800"}, "'orders.paid'.*JSON"),
    ({"payload": CYCLE}, "'orders.paid'.*Circular reference"),
    ({"headers": {"a": object()}}, "'orders.paid'.*JSON"),
    ({"headers": {1: "a"}}, "headers.*str keys"),
    ({"headers": [("a", 1)]}, "headers.*mapping"),
    ({"headers": "trace"}, "headers.*mapping"),
    ({"headers": ""}, "headers.*mapping"),
]


async def test_invalid_messages_are_rejected(recorder: Recorder) -> None:
    for overrides, expected in INVALID_MESSAGES:
        message: dict[str, Any] = {"topic": "orders.paid", "payload": 1, "group": "g", **overrides}
        with row(overrides):
            with pytest.raises(InvalidMessage, match=expected):
                publish(**message)
            with pytest.raises(InvalidMessage, match=expected):
                await apublish(**message)

    assert recorder.calls == []


def test_unusual_group_names_are_accepted(recorder: Recorder) -> None:
    for group in ["g" * 512, "ü" * 256, "a b:{c}\n\0", "日本"]:
        publish("a", None, group=group)

        assert recorder.calls[-1][1][0].group == group


def test_oversized_message_error_includes_size_and_limit(
    settings: Settings, recorder: Recorder
) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": URL, "MAX_PAYLOAD_BYTES": 100}}
    overhead = len('["a",""]')

    publish("a", "x" * (100 - overhead), group="g")
    with pytest.raises(PayloadTooLarge, match=r"'a'.*101.*100.*MAX_PAYLOAD_BYTES"):
        publish("a", "x" * (101 - overhead), group="g")

    assert len(recorder.calls) == 1


def test_unknown_queue_is_rejected(recorder: Recorder) -> None:
    with pytest.raises(UnknownQueue, match="'billing'"):
        publish("a", None, group="g", queue="billing")
    with pytest.raises(UnknownQueue, match="'billing'"):
        publish_many([], queue="billing")
    assert recorder.calls == []


def test_publish_raises_server_unavailable_if_server_is_unreachable(settings: Settings) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}}

    with pytest.raises(ServerUnavailable):
        publish("a", None, group="g")


# Many messages ---------------------------------------------------------------------------


def make_messages(count: int) -> list[Outgoing]:
    return [Outgoing("a", number, group=f"g{number % 3}") for number in range(count)]


def test_publish_many_sends_messages_in_order_in_one_call(recorder: Recorder) -> None:
    message_ids = publish_many(iter(make_messages(500)))

    assert recorder.payloads == [list(range(500))]
    assert [envelope.id for envelope in recorder.calls[0][1]] == message_ids


def test_publish_many_splits_messages_into_chunks_by_count(recorder: Recorder) -> None:
    message_ids = publish_many(make_messages(1_001))

    assert [len(call) for call in recorder.payloads] == [500, 500, 1]
    assert recorder.all_payloads == list(range(1_001))
    assert len(set(message_ids)) == 1_001


def test_publish_many_splits_messages_into_chunks_by_size(recorder: Recorder) -> None:
    large = "x" * (1024 * 1024 - 100)

    publish_many(Outgoing("a", [number, large], group="g") for number in range(9))

    assert [[number for number, _ in call] for call in recorder.payloads] == [
        [0, 1, 2, 3],
        [4, 5, 6, 7],
        [8],
    ]


def test_message_larger_than_a_chunk_is_sent_alone(settings: Settings, recorder: Recorder) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": URL, "MAX_PAYLOAD_BYTES": 8 * 1024 * 1024}}

    publish_many(
        [
            Outgoing("a", 1, group="g"),
            Outgoing("a", "x" * 5 * 1024 * 1024, group="g"),
            Outgoing("a", 3, group="g"),
        ]
    )

    assert [len(call) for call in recorder.payloads] == [1, 1, 1]


def test_publish_many_sends_nothing_for_an_empty_list(recorder: Recorder) -> None:
    assert publish_many([]) == []
    assert recorder.calls == []


def test_publish_many_applies_per_message_options(recorder: Recorder) -> None:
    message_ids = publish_many(
        [
            Outgoing("a", 1, group=None, priority=4),
            Outgoing("b", 2, group="g", headers={"trace": "t1"}),
        ]
    )

    ((_, (first, second)),) = recorder.calls
    assert (first.group, first.tier) == (message_ids[0], 4)
    assert JSONCodec().decode(second.body) == Content("b", 2, {"trace": "t1"})


def test_invalid_message_aborts_publish_many(recorder: Recorder) -> None:
    for position in (0, 1_200):
        messages = make_messages(1_201)
        messages[position] = Outgoing("a", object(), group="g")

        with pytest.raises(InvalidMessage, match=rf"^message {position} .*'a'"):
            publish_many(iter(messages))

    assert recorder.calls == []


def test_oversized_message_aborts_publish_many(recorder: Recorder) -> None:
    messages = [*make_messages(2), Outgoing("a", "x" * 2**20, group="g")]

    with pytest.raises(PayloadTooLarge, match=r"^message 2 .*1048584"):
        publish_many(messages)

    assert recorder.calls == []


def test_publish_many_requires_outgoing_instances(recorder: Recorder) -> None:
    for message in [{"topic": "a"}, ("a", 1), None]:
        invalid: Any = message
        with row(message), pytest.raises(InvalidMessage, match="Outgoing"):
            publish_many([invalid])


def test_publish_many_raises_the_original_error_if_the_first_chunk_fails(
    recorder: Recorder,
) -> None:
    recorder.errors["default"] = ServerUnavailable("gone")

    with pytest.raises(ServerUnavailable, match="gone"):
        publish_many(make_messages(1_001))


def test_error_in_later_chunk_reports_stored_ids(recorder: Recorder) -> None:
    cause = ServerUnavailable("gone")
    recorder.error_at_call[1] = cause

    with pytest.raises(PartlyPublished) as excinfo:
        publish_many(make_messages(1_001))

    assert excinfo.value.published_ids == [envelope.id for envelope in recorder.calls[0][1]]
    assert excinfo.value.__cause__ is cause
    assert excinfo.match("500 of 1001.*gone")


# Coroutines ------------------------------------------------------------------------------


async def test_apublish_many_sends_chunks_and_reports_partial_failure(recorder: Recorder) -> None:
    message_ids = await apublish_many(make_messages(501))

    assert [len(call) for call in recorder.payloads] == [500, 1]
    assert len(message_ids) == 501

    recorder.error_at_call[3] = ServerUnavailable("gone")

    with pytest.raises(PartlyPublished) as excinfo:
        await apublish_many(make_messages(600))

    assert len(excinfo.value.published_ids) == 500


# Signals ---------------------------------------------------------------------------------


def test_message_published_signal_is_sent_for_each_message(
    recorder: Recorder, events: list[Event]
) -> None:
    first = publish("a", 1, group="g")
    second, third = publish_many([Outgoing("b", 2, group="h"), Outgoing("c", 3, group=None)])

    assert events == [
        Event(None, first, "g", "a", "default"),
        Event(None, second, "h", "b", "default"),
        Event(None, third, third, "c", "default"),
    ]


async def test_apublish_sends_signals(recorder: Recorder, events: list[Event]) -> None:
    first = await apublish("a", 1, group="g")
    (second,) = await apublish_many([Outgoing("b", 2, group="h")])

    assert [event.message_id for event in events] == [first, second]


def test_signal_sender_is_the_handler(recorder: Recorder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    topics: list[str] = []

    @handler("orders.paid")
    def order_paid(delivery: Any) -> None: ...

    def receive(topic: str, **kwargs: object) -> None:
        topics.append(topic)

    message_published.connect(receive, sender=order_paid)
    try:
        order_paid.publish(1, group="g")
        publish("orders.sent", 2, group="g")
    finally:
        message_published.disconnect(receive, sender=order_paid)

    assert topics == ["orders.paid"]


def test_failed_publish_sends_no_signal(recorder: Recorder, events: list[Event]) -> None:
    recorder.errors["default"] = ServerUnavailable()

    with pytest.raises(ServerUnavailable):
        publish("a", 1, group="g")

    assert events == []


class BrokenReceiver:
    """A failing receiver without a `__qualname__`."""

    def __call__(self, **kwargs: object) -> None:
        raise ZeroDivisionError


async def test_receiver_error_is_logged_and_does_not_affect_publishing(
    recorder: Recorder, events: list[Event], caplog: pytest.LogCaptureFixture
) -> None:
    broken = BrokenReceiver()
    message_published.connect(broken)

    try:
        publish("a", 1, group="g")
        await apublish("a", 1, group="g")
    finally:
        message_published.disconnect(broken)

    assert len(recorder.calls) == len(events) == 2
    # Ignore a possible warning about the unhandled topic.
    logged = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(logged) == 2
    for record in logged:
        assert record.action == "signal_receiver_failed"  # type: ignore[attr-defined]
        assert record.exc_info is not None


# On a real server ------------------------------------------------------------------------


@pytest.fixture
async def async_connections() -> AsyncIterator[None]:
    """Close the connections of the test's event loop before it ends."""
    yield
    await get_async_transport().close()


def stored(client: redis.Redis, group: str) -> list[tuple[str, Content]]:
    elements: Any = client.lrange(f"gq:{{default:0}}:q:{group}", 0, -1)
    split = [split_element(element) for element in elements]
    return [(message_id, JSONCodec().decode(body)) for message_id, _, _, body in split]


def test_publish_stores_messages_in_order(default_client: redis.Redis) -> None:
    first = publish("orders.paid", {"id": 17}, group="order-17", priority=3)
    others = publish_many(Outgoing("orders.sent", n, group="order-17") for n in range(600))

    assert stored(default_client, "order-17") == [
        (first, Content("orders.paid", {"id": 17}, {})),
        *((other, Content("orders.sent", n, {})) for n, other in enumerate(others)),
    ]
    assert default_client.zrange("gq:{default:0}:ready:3", 0, -1) == [b"order-17"]


@pytest.mark.usefixtures("async_connections")
async def test_apublish_stores_messages_in_order(
    default_client: redis.Redis,
) -> None:
    first = await apublish("a", 0, group="g")
    others = await apublish_many(Outgoing("a", n, group="g") for n in range(1, 502))

    assert [message_id for message_id, _ in stored(default_client, "g")] == [first, *others]


@pytest.mark.usefixtures("async_connections")
@pytest.mark.failure_mode(row=31)
async def test_oversized_message_is_not_stored(
    default_client: redis.Redis,
) -> None:
    overhead = len('["a",""]')
    fits, too_large = ("x" * (1024**2 - overhead + extra) for extra in (0, 1))

    async def send(variant: str, payload: str) -> None:
        if variant == "publish":
            publish("a", payload, group="g")
        elif variant == "apublish":
            await apublish("a", payload, group="g")
        elif variant == "publish_many":
            publish_many([Outgoing("a", n, group="g") for n in (1, payload)])
        else:
            await apublish_many([Outgoing("a", n, group="g") for n in (1, payload)])

    for variant, count in [
        ("publish", 1),
        ("apublish", 1),
        ("publish_many", 2),
        ("apublish_many", 2),
    ]:
        default_client.flushdb()
        with row(variant), pytest.raises(PayloadTooLarge, match=r"1048577.*1048576"):
            await send(variant, too_large)
        assert default_client.dbsize() == 0, variant

        await send(variant, fits)
        assert default_client.llen("gq:{default:0}:q:g") == count, variant
