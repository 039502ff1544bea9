"""Do the options of publish() reach the queue, inside and outside of transactions?"""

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
)
from groupqueue.core.calls import Settlement
from groupqueue.core.keys import ShardKeys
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
    """All transports, noting what they are given."""
    return recording(monkeypatch)


@pytest.fixture
def published() -> Iterator[list[str]]:
    """The ids that message_published told of, in order."""
    told: list[str] = []

    def receive(message_id: str, **_: object) -> None:
        told.append(message_id)

    message_published.connect(receive)
    yield told
    message_published.disconnect(receive)


@pytest.fixture
async def async_connections(settings: Settings) -> AsyncIterator[None]:
    """Close the connections of the test's event loop, before its settings are taken back."""
    yield
    await get_async_transport().close()


def with_settings(settings: Settings, **keys: Any) -> None:
    """Give the default queue further keys."""
    queue = dict(settings.GROUPQUEUE["default"])
    settings.GROUPQUEUE = {"default": queue | keys}


def stored(group: str = "g") -> list[str]:
    """Return the ids of a group's messages."""
    return [message.id for message in get_queue().peek(group, limit=200).messages]


def options_of(envelope: Envelope) -> EnvelopeOptions:
    """Return the options of a message that has some."""
    assert envelope.options is not None
    return envelope.options


# Every way to publish --------------------------------------------------------------------------


async def by_publish(topic: str, payload: Any, **options: Any) -> str:
    return publish(topic, payload, **options)


async def by_publish_many(topic: str, payload: Any, **options: Any) -> str:
    [identifier] = publish_many([Outgoing(topic, payload, **options)])
    return identifier


async def by_apublish_many(topic: str, payload: Any, **options: Any) -> str:
    [identifier] = await apublish_many([Outgoing(topic, payload, **options)])
    return identifier


async def by_handler(topic: str, payload: Any, **options: Any) -> str:
    return handlers.registered()[topic].publish(payload, **options)


async def by_handler_async(topic: str, payload: Any, **options: Any) -> str:
    return await handlers.registered()[topic].apublish(payload, **options)


Publish = Callable[..., Awaitable[str]]


@pytest.fixture
def ways(monkeypatch: pytest.MonkeyPatch) -> list[Publish]:
    """Each way to publish one message of topic "a"."""
    monkeypatch.setattr(handlers, "_handlers", {})

    @handler("a")
    def handle(delivery: object) -> None: ...

    return [by_publish, apublish, by_publish_many, by_apublish_many, by_handler, by_handler_async]


async def test_an_option_reaches_the_envelope(recorder: Recorder, ways: list[Publish]) -> None:
    for given, expected in [
        ({}, None),
        ({"delay": 1.5}, EnvelopeOptions(due="+1500")),
        ({"delay": HOUR}, EnvelopeOptions(due="+3600000")),
        ({"eta": NOON}, EnvelopeOptions(due=NOON_MS)),
        ({"eta": NEVER}, EnvelopeOptions(due=str(MAX_TIMESTAMP_MS))),
        ({"eta": NEVER.replace(tzinfo=WEST)}, EnvelopeOptions(due=str(MAX_TIMESTAMP_MS))),
        ({"delay": 5, "hold": True}, EnvelopeOptions(due="+5000", hold=True)),
        ({"expires_in": HOUR}, EnvelopeOptions(expires_ms=3_600_000)),
    ]:
        for way in ways:
            await way("a", 1, group="g", **given)

            _, [envelope] = recorder.calls.pop()
            assert envelope.options == expected, (way, given)


async def test_a_dedup_key_has_the_settings_window_or_its_own(
    settings: Settings, recorder: Recorder, ways: list[Publish]
) -> None:
    with_settings(settings, DEDUP_WINDOW=60)

    for way in ways:
        await way("a", 1, group="g", dedup_key="k")
        await way("a", 1, group="g", dedup_key="k", dedup_window=HOUR)

        second, first = [options_of(recorder.calls.pop()[1][0]) for _ in range(2)]
        assert (first.dedup_ms, second.dedup_ms) == (60_000, 3_600_000), way
        assert (first.dedup_key, first.digest) == (second.dedup_key, second.digest)


async def test_what_is_no_option_is_refused_and_nothing_is_sent(
    recorder: Recorder, ways: list[Publish]
) -> None:
    for given, complaint in [
        ({"delay": -1}, "delay must be"),
        ({"delay": 1, "eta": NOON}, "delay and eta exclude each other"),
        ({"eta": NOON.replace(tzinfo=None)}, "eta must be an aware datetime under USE_TZ"),
        ({"hold": True}, "hold=True needs a delay or an eta"),
        ({"hold": "no", "delay": 1}, "hold must be True or False, not 'no'"),
        ({"expires_in": 0}, "expires_in must be"),
        ({"dedup_key": ""}, "a dedup_key has 1 to 512 bytes"),
        ({"dedup_window": 5}, "dedup_window needs a dedup_key"),
        ({"dedup_key": "k", "dedup_by": "id"}, "must be 'content' or 'key', not 'id'"),
    ]:
        for way in ways:
            with row(way, given), pytest.raises(InvalidMessage, match=complaint):
                await way("a", 1, group="g", **given)

    assert recorder.calls == []


def test_one_wrong_option_keeps_all_messages_from_being_sent(recorder: Recorder) -> None:
    messages = [Outgoing("a", 1, group="g"), Outgoing("a", 2, group="g", delay=-1)]

    with pytest.raises(InvalidMessage, match=r"^message 1 of publish_many: delay must be"):
        publish_many(messages)

    assert recorder.calls == []


def test_a_project_without_time_zones_gives_naive_moments(
    settings: Settings, recorder: Recorder
) -> None:
    settings.USE_TZ = False
    naive = NOON.replace(tzinfo=None)

    publish("a", 1, group="g", eta=naive)

    assert options_of(recorder.calls[0][1][0]).due == str(round(naive.timestamp() * 1000))


# What is a duplicate ---------------------------------------------------------------------------


@pytest.mark.usefixtures("async_connections")
async def test_a_duplicate_returns_the_first_id_and_other_content_is_a_conflict(
    default_client: redis.Redis, ways: list[Publish], published: list[str]
) -> None:
    for number, way in enumerate(ways):
        key = f"key-{number}"
        with row(way):
            first = await way("a", {"n": 1}, group="g", dedup_key=key)

            assert await way("a", {"n": 1}, group="g", dedup_key=key) == first
            with pytest.raises(DedupConflict) as caught:
                await way("a", {"n": 2}, group="g", dedup_key=key)
            with pytest.raises(DedupConflict):
                await way("a", {"n": 1}, group="h", dedup_key=key)

            assert (caught.value.dedup_key, caught.value.first_id) == (key, first)
    assert len(stored()) == len(ways)
    assert stored() == published


def test_what_is_no_content_makes_no_conflict(default_client: redis.Redis) -> None:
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


async def test_the_key_alone_makes_a_duplicate_where_the_call_or_the_queue_says_so(
    settings: Settings, default_client: redis.Redis, ways: list[Publish]
) -> None:
    first = publish("a", {"event": "e-1", "tries": 1}, group="g", dedup_key="e-1")
    again: dict[str, Any] = {"event": "e-1", "tries": 2}

    assert publish("a", again, group="g", dedup_key="e-1", dedup_by="key") == first
    with_settings(settings, DEDUP_BY="key")
    for way in (by_publish, by_publish_many, by_handler):
        assert await way("a", again, group="h", dedup_key="e-1") == first
    with pytest.raises(DedupConflict):
        publish("a", again, group="g", dedup_key="e-1", dedup_by="content")

    assert stored() == [first]


def test_a_message_without_a_group_can_have_a_dedup_key(default_client: redis.Redis) -> None:
    first = publish("a", 1, group=None, dedup_key="k")

    assert publish("a", 1, group=None, dedup_key="k") == first
    assert stored(first) == [first]


def test_many_messages_may_have_different_options(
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

    plain, later, again, held, expiring, new, new_again = ids
    assert (again, new_again) == (first, new)
    assert stored() == [first, plain, expiring, new]
    assert stored("h") == [held]
    assert [row.id for row in get_queue().scheduled().messages] == [later, held]
    assert published == [first, plain, later, held, expiring, new]


def test_what_was_stored_before_a_conflict_is_told_by_its_first_ids(
    default_client: redis.Redis,
) -> None:
    first = publish("a", 0, group="g", dedup_key="k")
    messages = [Outgoing("a", number, group="g") for number in range(501)]
    messages[7] = Outgoing("a", 0, group="g", dedup_key="k")
    messages[500] = Outgoing("a", "other", group="g", dedup_key="k")

    with pytest.raises(PartlyPublished) as caught:
        publish_many(messages)

    assert isinstance(caught.value.__cause__, DedupConflict)
    assert len(caught.value.published_ids) == 500
    assert caught.value.published_ids[7] == first
    assert default_client.llen(KEYS.fifo("g")) == 500


def test_a_duplicate_beyond_the_first_calls_messages_keeps_its_place(
    default_client: redis.Redis,
) -> None:
    first = publish("a", 0, group="g", dedup_key="k")
    messages = [Outgoing("a", number, group="g") for number in range(1, 600)]
    messages[550] = Outgoing("a", 0, group="g", dedup_key="k")

    ids = publish_many(messages)

    assert ids[550] == first
    assert len(set(ids)) == default_client.llen(KEYS.fifo("g")) == 599


# How deep a group may be -----------------------------------------------------------------------


@pytest.mark.usefixtures("async_connections")
async def test_a_full_group_refuses_a_message(
    settings: Settings, default_client: redis.Redis, ways: list[Publish], published: list[str]
) -> None:
    with_settings(settings, MAX_GROUP_DEPTH=2)
    ids = [publish("a", number, group="g") for number in range(2)]

    for way in ways:
        with row(way), pytest.raises(GroupFull, match="has 2 messages waiting and may have 2"):
            await way("a", 2, group="g")

    assert stored() == published == ids


# Inside a transaction --------------------------------------------------------------------------

in_transactions = pytest.mark.django_db(transaction=True)


@in_transactions
def test_options_are_checked_in_the_block(recorder: Recorder) -> None:
    with transaction.atomic():
        with pytest.raises(InvalidMessage):
            publish("a", 1, group="g", delay=-1)
        publish("a", 2, group="g")

    assert recorder.payloads == [[2]]


@in_transactions
def test_a_delay_and_an_expiry_count_from_the_commit(default_client: redis.Redis) -> None:
    with transaction.atomic():
        publish("a", 1, group="g", delay=3600)
        publish("a", 2, group="g", expires_in=3600)
        seconds, _ = default_client.time()
        # Anything that took its time before the commit would be seen here.
        assert get_queue().scheduled().total == 0
    [scheduled] = get_queue().scheduled().messages
    lease = get_transport().claim("worker", 30)

    assert lease is not None
    assert scheduled.due_at.timestamp() >= seconds + 3600
    assert lease.expires_ms >= (seconds + 3600) * 1000


@in_transactions
def test_a_duplicate_is_found_at_the_commit_and_its_own_id_is_of_no_message(
    default_client: redis.Redis, published: list[str]
) -> None:
    first = publish("a", 1, group="g", dedup_key="k")

    with transaction.atomic():
        second = publish("a", 1, group="g", dedup_key="k")
        other = publish("a", 2, group="g", dedup_key="other")
        publish("a", 2, group="g", dedup_key="other")

    assert second != first
    assert stored() == published == [first, other]


@in_transactions
def test_a_conflict_comes_out_of_the_block_and_refuses_what_leaves_with_it(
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


@in_transactions
def test_a_full_group_comes_out_of_the_block_and_spares_what_goes_to_another_queue(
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


# The agenda, for coroutines; the verbs `scheduled`, `cancel` and `reschedule` use the others ----


@pytest.mark.usefixtures("async_connections")
async def test_what_is_scheduled_can_be_looked_at(default_client: redis.Redis) -> None:
    later = publish("a", {"n": 1}, group="g", eta=NOON, headers={"trace": "t1"})
    held = publish("a", 2, group="h", delay=60, hold=True)
    queue = get_queue()

    agenda = await queue.ascheduled()

    assert agenda.total == 2
    soonest, latest = agenda.messages
    assert (soonest.id, soonest.group, soonest.is_held, soonest.message) == (held, "h", True, None)
    assert (latest.id, latest.group, latest.due_at, latest.is_held) == (later, "g", NOON, False)
    assert latest.message is not None
    assert (latest.message.topic, latest.message.payload) == ("a", {"n": 1})
    assert latest.message.headers == {"trace": "t1"}
    assert "'n'" not in repr(agenda)
    assert (await queue.ascheduled(start=1, limit=1)).messages == (latest,)
    assert (await queue.ascheduled(limit=1)).messages == (soonest,)


@pytest.mark.usefixtures("async_connections")
async def test_a_scheduled_message_can_be_rescheduled_and_cancelled_once(
    default_client: redis.Redis,
) -> None:
    identifier = publish("a", 1, group="g", delay=60)
    queue = get_queue()

    assert await queue.areschedule(identifier, eta=NOON) is True
    assert (await queue.ascheduled()).messages[0].due_at == NOON
    for given in ({}, {"delay": 1, "eta": NOON}, {"delay": -1}, {"eta": NOON.replace(tzinfo=None)}):
        wrong: Any = given
        with row(given), pytest.raises(InvalidMessage):
            await queue.areschedule(identifier, **wrong)
    assert await queue.acancel(identifier) is True
    assert await queue.acancel(identifier) is False
    assert await queue.acancel("no id") is False
    assert (await queue.ascheduled()).total == 0


def test_a_message_rescheduled_to_now_is_handed_out(default_client: redis.Redis) -> None:
    identifier = publish("a", 1, group="g", delay=60)

    assert get_queue().reschedule(identifier, delay=0) is True

    lease = get_transport().claim("worker", 30)
    assert lease is not None
    assert lease.id == identifier
    assert get_queue().reschedule(identifier, delay=HOUR) is False


def test_a_message_held_too_deep_cannot_be_found(default_client: redis.Redis) -> None:
    publish_many(Outgoing("a", number, group="g") for number in range(1000))
    identifier = publish("a", 1, group="g", delay=60, hold=True)

    with pytest.raises(InvalidArgument, match=f"{identifier} is held too deep in its group"):
        get_queue().cancel(identifier)


def test_what_is_due_at_the_calendars_end_is_sound_and_stays(default_client: redis.Redis) -> None:
    queue = get_queue()
    for hold in (False, True):
        publish("a", 1, group=f"g-{hold}", eta=NEVER, hold=hold)
        later = publish("a", 2, group=f"h-{hold}", delay=60, hold=hold)
        assert queue.reschedule(later, eta=NEVER) is True

    assert queue.audit().faults == ()
    assert get_transport().claim("worker", 30) is None
    assert [message.due_at.year for message in queue.scheduled().messages] == [9999] * 4


def test_redriving_is_no_second_publish(default_client: redis.Redis) -> None:
    first = publish("a", 1, group="g", dedup_key="k")
    lease = get_transport().claim("worker", 30)
    assert lease is not None
    get_transport().settle(Settlement.dead(lease, "why"))

    assert get_queue().redrive() == 1

    assert publish("a", 1, group="g", dedup_key="k") == first
    assert stored() == [first]
