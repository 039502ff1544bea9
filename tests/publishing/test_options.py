"""Tests for the scheduling, expiry and deduplication options of `publish()`."""

from __future__ import annotations

import datetime
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any

import pytest
import redis
from django.db import transaction

from groupqueue import (
    Outgoing,
    apublish,
    apublish_many,
    get_queue,
    handler,
    handlers,
    publish,
    publish_many,
    registry,
)
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import MAX_TIMESTAMP_MS, Envelope, EnvelopeOptions
from groupqueue.exceptions import (
    DedupConflict,
    GroupFull,
    InvalidArgument,
    InvalidMessage,
    PartlyPublished,
)
from groupqueue.signals import message_published
from groupqueue.transport.connections import get_async_transport, get_transport
from support.keys import ShardKeys
from tests.configuration import configure_queue
from tests.recording_transport import Recorder, recording
from tests.table_rows import row

if TYPE_CHECKING:
    from pytest_django import Settings

KEYS = ShardKeys("gq:{default:0}")
NOON = datetime.datetime(2100, 3, 1, 12, tzinfo=datetime.UTC)
NOON_MS = "4107585600000"
HOUR = datetime.timedelta(hours=1)
NEVER = datetime.datetime.max.replace(tzinfo=datetime.UTC)
WEST = datetime.timezone(-5 * HOUR)


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    return recording(monkeypatch)


@pytest.fixture
def published() -> Iterator[list[str]]:
    """The message ids from the `message_published` signals, in the order they were sent."""
    message_ids: list[str] = []

    def receive(message_id: str, **_: object) -> None:
        message_ids.append(message_id)

    message_published.connect(receive)
    yield message_ids
    message_published.disconnect(receive)


@pytest.fixture
async def async_connections(settings: Settings) -> AsyncIterator[None]:
    """Close the event loop's connections before the settings are restored."""
    yield
    await get_async_transport().close()


def stored(group: str = "g") -> list[str]:
    """Return the ids of a group's messages."""
    return [message.id for message in get_queue().peek(group, limit=200).messages]


def get_options(envelope: Envelope) -> EnvelopeOptions:
    assert envelope.options is not None
    return envelope.options


# Every way to publish --------------------------------------------------------------------------


async def via_publish(topic: str, payload: Any, **options: Any) -> str:
    return publish(topic, payload, **options)


async def via_publish_many(topic: str, payload: Any, **options: Any) -> str:
    [message_id] = publish_many([Outgoing(topic, payload, **options)])
    return message_id


async def via_apublish_many(topic: str, payload: Any, **options: Any) -> str:
    [message_id] = await apublish_many([Outgoing(topic, payload, **options)])
    return message_id


async def via_handler(topic: str, payload: Any, **options: Any) -> str:
    return handlers.registered()[topic].publish(payload, **options)


async def via_handler_async(topic: str, payload: Any, **options: Any) -> str:
    return await handlers.registered()[topic].apublish(payload, **options)


Publish = Callable[..., Awaitable[str]]


@pytest.fixture
def publishers(monkeypatch: pytest.MonkeyPatch) -> list[Publish]:
    """All publish functions, adapted to a common async signature."""
    monkeypatch.setattr(registry, "_handlers", {})

    @handler("a")
    def handle(delivery: object) -> None: ...

    return [
        via_publish,
        apublish,
        via_publish_many,
        via_apublish_many,
        via_handler,
        via_handler_async,
    ]


async def test_options_are_encoded_in_the_envelope(
    recorder: Recorder, publishers: list[Publish]
) -> None:
    for kwargs, expected in [
        ({}, None),
        ({"delay": 1.5}, EnvelopeOptions(due="+1500")),
        ({"delay": HOUR}, EnvelopeOptions(due="+3600000")),
        ({"eta": NOON}, EnvelopeOptions(due=NOON_MS)),
        ({"eta": NEVER}, EnvelopeOptions(due=str(MAX_TIMESTAMP_MS))),
        ({"eta": NEVER.replace(tzinfo=WEST)}, EnvelopeOptions(due=str(MAX_TIMESTAMP_MS))),
        ({"delay": 5, "hold": True}, EnvelopeOptions(due="+5000", hold=True)),
        ({"expires_in": HOUR}, EnvelopeOptions(expires_ms=3_600_000)),
    ]:
        for publisher in publishers:
            await publisher("a", 1, group="g", **kwargs)

            _, [envelope] = recorder.calls.pop()
            assert envelope.options == expected, (publisher, kwargs)


async def test_dedup_window_overrides_the_setting(
    settings: Settings, recorder: Recorder, publishers: list[Publish]
) -> None:
    configure_queue(settings, DEDUP_WINDOW=60)

    for publisher in publishers:
        await publisher("a", 1, group="g", dedup_key="k")
        await publisher("a", 1, group="g", dedup_key="k", dedup_window=HOUR)

        second, first = [get_options(recorder.calls.pop()[1][0]) for _ in range(2)]
        assert (first.dedup_ms, second.dedup_ms) == (60_000, 3_600_000), publisher
        assert (first.dedup_key, first.digest) == (second.dedup_key, second.digest)


async def test_invalid_options_are_rejected(recorder: Recorder, publishers: list[Publish]) -> None:
    for kwargs, expected in [
        ({"delay": -1}, "delay.*-1"),
        ({"delay": 1, "eta": NOON}, "delay.*eta"),
        ({"eta": NOON.replace(tzinfo=None)}, "eta.*aware"),
        ({"hold": True}, "hold.*delay"),
        ({"hold": "no", "delay": 1}, "hold.*'no'"),
        ({"expires_in": 0}, "expires_in"),
        ({"dedup_key": ""}, "dedup_key.*512"),
        ({"dedup_window": 5}, "dedup_window.*dedup_key"),
        ({"dedup_key": "k", "dedup_by": "id"}, "dedup_by.*'id'"),
    ]:
        for publisher in publishers:
            with row(publisher, kwargs), pytest.raises(InvalidMessage, match=expected):
                await publisher("a", 1, group="g", **kwargs)

    assert recorder.calls == []


def test_invalid_option_aborts_publish_many(recorder: Recorder) -> None:
    messages = [Outgoing("a", 1, group="g"), Outgoing("a", 2, group="g", delay=-1)]

    with pytest.raises(InvalidMessage, match=r"^message 1 .*delay"):
        publish_many(messages)

    assert recorder.calls == []


def test_naive_eta_is_accepted_without_use_tz(settings: Settings, recorder: Recorder) -> None:
    settings.USE_TZ = False
    naive = NOON.replace(tzinfo=None)

    publish("a", 1, group="g", eta=naive)

    assert get_options(recorder.calls[0][1][0]).due == str(round(naive.timestamp() * 1000))


# Deduplication ------------------------------------------------------------


@pytest.mark.usefixtures("async_connections")
async def test_duplicate_returns_original_id_unless_content_differs(
    default_client: redis.Redis, publishers: list[Publish], published: list[str]
) -> None:
    for number, publisher in enumerate(publishers):
        key = f"key-{number}"
        with row(publisher):
            first = await publisher("a", {"n": 1}, group="g", dedup_key=key)

            assert await publisher("a", {"n": 1}, group="g", dedup_key=key) == first
            with pytest.raises(DedupConflict) as excinfo:
                await publisher("a", {"n": 2}, group="g", dedup_key=key)
            with pytest.raises(DedupConflict):
                await publisher("a", {"n": 1}, group="h", dedup_key=key)

            assert (excinfo.value.dedup_key, excinfo.value.first_id) == (key, first)
    assert len(stored()) == len(publishers)
    assert stored() == published


def test_duplicate_with_different_headers_or_options_is_not_a_conflict(
    default_client: redis.Redis,
) -> None:
    first = publish("a", 1, group="g", dedup_key="k", headers={"trace": "t1"}, priority=1)

    for options in (
        {"headers": {"trace": "t2"}},
        {"priority": 4},
        {"delay": 60},
        {"expires_in": 5},
        {"dedup_window": 1},
    ):
        assert publish("a", 1, group="g", dedup_key="k", **options) == first  # type: ignore[arg-type]

    assert stored() == [first]


async def test_deduplicating_by_key_only_ignores_message_content(
    settings: Settings, default_client: redis.Redis, publishers: list[Publish]
) -> None:
    first = publish("a", {"event": "e-1", "tries": 1}, group="g", dedup_key="e-1")
    duplicate: dict[str, Any] = {"event": "e-1", "tries": 2}

    assert publish("a", duplicate, group="g", dedup_key="e-1", dedup_by="key") == first
    configure_queue(settings, DEDUP_BY="key")
    for publisher in (via_publish, via_publish_many, via_handler):
        assert await publisher("a", duplicate, group="h", dedup_key="e-1") == first
    with pytest.raises(DedupConflict):
        publish("a", duplicate, group="g", dedup_key="e-1", dedup_by="content")

    assert stored() == [first]


def test_ungrouped_message_is_deduplicated(default_client: redis.Redis) -> None:
    first = publish("a", 1, group=None, dedup_key="k")

    assert publish("a", 1, group=None, dedup_key="k") == first
    assert stored(first) == [first]


def test_publish_many_accepts_messages_with_different_options(
    default_client: redis.Redis, published: list[str]
) -> None:
    first = publish("a", 0, group="g", dedup_key="k")

    ids = publish_many(
        [
            Outgoing("a", 1, group="g"),
            Outgoing("a", 2, group="g", delay=60),
            Outgoing("a", 0, group="g", dedup_key="k"),
            Outgoing("a", 3, group="h", delay=60, hold=True),
            Outgoing("a", 4, group="g", expires_in=60),
            Outgoing("a", 5, group="g", dedup_key="new"),
            Outgoing("a", 5, group="g", dedup_key="new"),
        ]
    )

    plain, later, duplicate, held, expiring, new, new_duplicate = ids
    assert (duplicate, new_duplicate) == (first, new)
    assert stored() == [first, plain, expiring, new]
    assert stored("h") == [held]
    assert [row.id for row in get_queue().scheduled().messages] == [later, held]
    assert published == [first, plain, later, held, expiring, new]


def test_partly_published_exception_lists_the_original_id_of_a_duplicate(
    default_client: redis.Redis,
) -> None:
    first = publish("a", 0, group="g", dedup_key="k")
    messages = [Outgoing("a", number, group="g") for number in range(501)]
    messages[7] = Outgoing("a", 0, group="g", dedup_key="k")
    messages[500] = Outgoing("a", "other", group="g", dedup_key="k")

    with pytest.raises(PartlyPublished) as excinfo:
        publish_many(messages)

    assert isinstance(excinfo.value.__cause__, DedupConflict)
    assert len(excinfo.value.published_ids) == 500
    assert excinfo.value.published_ids[7] == first
    assert default_client.llen(KEYS.fifo("g")) == 500


def test_publish_many_returns_the_original_id_for_a_duplicate_in_a_later_chunk(
    default_client: redis.Redis,
) -> None:
    first = publish("a", 0, group="g", dedup_key="k")
    messages = [Outgoing("a", number, group="g") for number in range(1, 600)]
    messages[550] = Outgoing("a", 0, group="g", dedup_key="k")

    ids = publish_many(messages)

    assert ids[550] == first
    assert len(set(ids)) == default_client.llen(KEYS.fifo("g")) == 599


# Group depth ------------------------------------------------------------


@pytest.mark.usefixtures("async_connections")
async def test_full_group_rejects_messages(
    settings: Settings, default_client: redis.Redis, publishers: list[Publish], published: list[str]
) -> None:
    configure_queue(settings, MAX_GROUP_DEPTH=2)
    ids = [publish("a", number, group="g") for number in range(2)]

    for publisher in publishers:
        with row(publisher), pytest.raises(GroupFull) as excinfo:
            await publisher("a", 2, group="g")
        assert (excinfo.value.depth, excinfo.value.limit) == (2, 2)

    assert stored() == published == ids


# Inside a transaction --------------------------------------------------------------------------

transactional = pytest.mark.django_db(transaction=True)


@transactional
def test_options_are_validated_before_commit(recorder: Recorder) -> None:
    with transaction.atomic():
        with pytest.raises(InvalidMessage):
            publish("a", 1, group="g", delay=-1)
        publish("a", 2, group="g")

    assert recorder.payloads == [[2]]


@transactional
def test_delay_and_expiry_are_measured_from_commit(default_client: redis.Redis) -> None:
    with transaction.atomic():
        publish("a", 1, group="g", delay=3600)
        publish("a", 2, group="g", expires_in=3600)
        seconds, _ = default_client.time()
        # Nothing is scheduled until the commit.
        assert get_queue().scheduled().total == 0
    [scheduled] = get_queue().scheduled().messages
    lease = get_transport().claim("worker", 30)

    assert lease is not None
    assert scheduled.due_at.timestamp() >= seconds + 3600
    assert lease.expires_ms >= (seconds + 3600) * 1000


@transactional
def test_duplicates_are_dropped_at_commit(
    default_client: redis.Redis, published: list[str]
) -> None:
    first = publish("a", 1, group="g", dedup_key="k")

    with transaction.atomic():
        second = publish("a", 1, group="g", dedup_key="k")
        other = publish("a", 2, group="g", dedup_key="other")
        publish("a", 2, group="g", dedup_key="other")

    assert second != first
    assert stored() == published == [first, other]


@transactional
def test_dedup_conflict_at_commit_rejects_all_messages_of_the_transaction(
    default_client: redis.Redis, published: list[str]
) -> None:
    first = publish("a", 1, group="g", dedup_key="k")

    @transaction.atomic
    def publish_three() -> None:
        publish("a", "before", group="g")
        publish("a", "other", group="g", dedup_key="k")
        publish("a", "after", group="h")

    with pytest.raises(DedupConflict):
        publish_three()

    assert stored() == published == [first]
    assert stored("h") == []


@transactional
def test_group_full_error_at_commit_does_not_affect_other_queues(
    settings: Settings, default_client: redis.Redis
) -> None:
    default = settings.GROUPQUEUE["default"]
    settings.GROUPQUEUE = {"default": default | {"MAX_GROUP_DEPTH": 1}, "billing": default}
    first = publish("a", 1, group="g")

    @transaction.atomic
    def publish_two() -> None:
        publish("a", 2, group="g")
        publish("a", 3, group="g", queue="billing")

    with pytest.raises(GroupFull):
        publish_two()

    assert stored() == [first]
    [message] = get_queue("billing").peek("g").messages
    assert message.payload == 3


# Scheduled messages (the command tests cover the sync methods) ---------------------------------


@pytest.mark.usefixtures("async_connections")
async def test_ascheduled_lists_messages(default_client: redis.Redis) -> None:
    later = publish("a", {"n": 1}, group="g", eta=NOON, headers={"trace": "t1"})
    held = publish("a", 2, group="h", delay=60, hold=True)
    queue = get_queue()

    page = await queue.ascheduled()

    assert page.total == 2
    soonest, latest = page.messages
    assert (soonest.id, soonest.group, soonest.is_held, soonest.message) == (held, "h", True, None)
    assert (latest.id, latest.group, latest.due_at, latest.is_held) == (later, "g", NOON, False)
    assert latest.message is not None
    assert (latest.message.topic, latest.message.payload) == ("a", {"n": 1})
    assert latest.message.headers == {"trace": "t1"}
    assert "'n'" not in repr(page)
    assert (await queue.ascheduled(start=1, limit=1)).messages == (latest,)
    assert (await queue.ascheduled(limit=1)).messages == (soonest,)


@pytest.mark.usefixtures("async_connections")
async def test_scheduled_message_can_be_rescheduled_and_cancelled_through_async_api(
    default_client: redis.Redis,
) -> None:
    message_id = publish("a", 1, group="g", delay=60)
    queue = get_queue()

    assert await queue.areschedule(message_id, eta=NOON) is True
    assert (await queue.ascheduled()).messages[0].due_at == NOON
    for kwargs in (
        {},
        {"delay": 1, "eta": NOON},
        {"delay": -1},
        {"eta": NOON.replace(tzinfo=None)},
    ):
        invalid: Any = kwargs
        with row(kwargs), pytest.raises(InvalidMessage):
            await queue.areschedule(message_id, **invalid)
    assert await queue.acancel(message_id) is True
    assert await queue.acancel(message_id) is False
    assert await queue.acancel("no id") is False
    assert (await queue.ascheduled()).total == 0


def test_message_rescheduled_to_now_is_delivered(default_client: redis.Redis) -> None:
    message_id = publish("a", 1, group="g", delay=60)

    assert get_queue().reschedule(message_id, delay=0) is True

    lease = get_transport().claim("worker", 30)
    assert lease is not None
    assert lease.id == message_id
    assert get_queue().reschedule(message_id, delay=HOUR) is False


def test_held_message_cannot_be_cancelled_if_1000_messages_are_ahead_of_it(
    default_client: redis.Redis,
) -> None:
    publish_many(Outgoing("a", number, group="g") for number in range(1000))
    message_id = publish("a", 1, group="g", delay=60, hold=True)

    with pytest.raises(InvalidArgument, match=message_id):
        get_queue().cancel(message_id)


def test_maximum_eta_is_valid_and_never_due(default_client: redis.Redis) -> None:
    queue = get_queue()
    for hold in (False, True):
        publish("a", 1, group=f"g-{hold}", eta=NEVER, hold=hold)
        later = publish("a", 2, group=f"h-{hold}", delay=60, hold=hold)
        assert queue.reschedule(later, eta=NEVER) is True

    assert queue.check_integrity().faults == ()
    assert get_transport().claim("worker", 30) is None
    assert [message.due_at.year for message in queue.scheduled().messages] == [9999] * 4


def test_redrive_bypasses_deduplication(default_client: redis.Redis) -> None:
    first = publish("a", 1, group="g", dedup_key="k")
    lease = get_transport().claim("worker", 30)
    assert lease is not None
    get_transport().settle(Settlement.dead(lease, "why"))

    assert get_queue().redrive() == 1

    assert publish("a", 1, group="g", dedup_key="k") == first
    assert stored() == [first]
