"""The `@handler` decorator."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any, Literal, Never, TypedDict, TypeVar, Unpack, overload

from django.utils.timezone import get_default_timezone_name

from groupqueue.common.durations import Duration
from groupqueue.common.signatures import get_signature
from groupqueue.conf.handler_options import Backoff, Describe, ErrorPolicy, parse_options
from groupqueue.core import validators
from groupqueue.core.delivery import Delivery
from groupqueue.core.handler_source_locations import (
    call_sites,
    get_dotted_path,
)
from groupqueue.core.message_validation import validate_topic
from groupqueue.core.messages import MAX_BATCH
from groupqueue.core.periodic_schedules import Missed, Overlap, build_schedule
from groupqueue.core.retries import OnExhausted
from groupqueue.core.unknown_options import hide_unknown, reject_keywords
from groupqueue.core.validators import invalid_value
from groupqueue.exceptions import (
    ConfigurationError,
    HandlerError,
    InvalidMessage,
)
from groupqueue.handlers.base import Handler
from groupqueue.registry import register_handler

R = TypeVar("R")

_REQUIRED: Any = inspect.Parameter.empty  # A signature shows this default as no default.


class _Options(TypedDict, total=False):
    """The options that both overloads accept."""

    queue: str
    window: Duration | None
    max_attempts: int | None
    max_crashes: int | None
    backoff: Backoff | None
    max_block: Duration | None
    retry_for: Duration | None
    on_exhausted: OnExhausted | None
    on_error: Mapping[type[BaseException], ErrorPolicy] | None
    timeout: Duration | None
    cron: str | None
    every: Duration | None
    timezone: str | None
    group: str | None
    priority: int | None
    missed: Missed | None
    overlap: Overlap | None
    once: bool | str


@overload
def handler(
    topic: str,
    *,
    batch: None = None,
    across_groups: Literal[False] = False,
    coalesce: bool = False,
    **options: Unpack[_Options],
) -> Callable[[Callable[[Delivery], R]], Handler[R]]: ...


@overload
def handler(
    topic: str,
    *,
    batch: int,
    across_groups: bool = False,
    coalesce: Literal[False] = False,
    **options: Unpack[_Options],
) -> Callable[[Callable[[list[Delivery]], R]], Handler[R]]: ...


@hide_unknown
def handler(
    topic: str = _REQUIRED,  # Unknown options are reported before a missing topic.
    *,
    queue: str = "default",
    batch: int | None = None,
    across_groups: bool = False,
    coalesce: bool = False,
    window: Duration | None = None,
    max_attempts: int | None = None,
    max_crashes: int | None = None,
    backoff: Backoff | None = None,
    max_block: Duration | None = None,
    retry_for: Duration | None = None,
    on_exhausted: OnExhausted | None = None,
    on_error: Mapping[type[BaseException], ErrorPolicy] | None = None,
    timeout: Duration | None = None,
    cron: str | None = None,
    every: Duration | None = None,
    timezone: str | None = None,
    group: str | None = None,
    priority: int | None = None,
    missed: Missed | None = None,
    overlap: Overlap | None = None,
    once: bool | str = False,
    **unknown: Never,
) -> Callable[[Callable[[Any], R]], Handler[R]]:
    """Register a sync or async function as the handler of a topic.

    The function receives a `Delivery`. Its return value is ignored, and raising an exception
    fails the attempt. Annotate the argument as `Delivery[OrderPaid]` to validate payloads and
    convert them to that type.

    Example::

        @handler("orders.paid", on_error={ValueError: "dead_letter"})
        def order_paid(delivery):
            ship_order(delivery.payload["id"])

    Args:
        topic: The topic to handle, on any queue.
        queue: The queue used by `Handler.publish` and for periodic messages.
        batch: Call the handler with a list of up to this many (1 to 1,000) consecutive deliveries
            from one group. If the handler returns normally, they are all acknowledged. Use
            `Delivery.acknowledge` to record partial progress. A retried message is delivered in a
            batch of one.
        across_groups: Fill each batch with messages from several groups. A failed batch is split
            and rerun, without counting an attempt, until the failing group is isolated.
        coalesce: If a group has consecutive waiting messages with this topic, handle only the
            newest. The older messages are acknowledged without calling the handler.
        window: With `coalesce` or `batch`, how long to wait for more messages after the first one
            is published. A number of seconds, a timedelta or a string such as `"90s"`.
        max_attempts: Overrides the queue's MAX_ATTEMPTS.
        max_crashes: Overrides the queue's MAX_CRASHES.
        backoff: Overrides the queue's BACKOFF.
        max_block: Overrides the queue's MAX_BLOCK.
        retry_for: How long to retry after the first failure, such as `"3d"`, with no limit on
            attempts. Replaces `max_attempts` and `max_block`.
        on_exhausted: Overrides the queue's ON_EXHAUSTED.
        on_error: Maps exception classes to policies. "retry" uses the handler's normal policy. Any
            value that `on_exhausted` accepts applies that action without retrying. A dict overrides
            `max_attempts`, `backoff`, `max_block`, `retry_for` or `on_exhausted`. To make timeouts
            final, add an entry for `HandlerTimeout`. "fail" marks an expected error: the message is
            removed without a retry, a dead letter or an alert, and its group continues.
        timeout: Overrides the queue's HANDLER_TIMEOUT.
        cron: Publish a message to the topic on a cron schedule, such as `"0 3 * * *"`.
        every: Publish a message to the topic at a fixed interval, such as `"15m"`.
        timezone: Time zone for `cron`. Defaults to TIME_ZONE.
        group: Group for periodic messages. Defaults to a group named after the topic.
        priority: Priority of periodic messages, from 0 to 4. Defaults to DEFAULT_PRIORITY.
        missed: By default, ticks missed while no worker was running produce one catch-up message.
            Pass "skip" to drop them.
        overlap: Whether to "queue" or "skip" a periodic message if the previous one hasn't
            finished. Defaults to the queue's OVERLAP.
        once: Run the handler in a transaction that also records the message, so that a redelivery
            has no further effect on that database. Pass True for the default database, or a
            database alias.

    Returns:
        A decorator that registers the function and returns a `Handler`.

    Raises:
        HandlerError: If an option or the function is invalid, or the topic already has a handler.
    """
    arguments = locals() | {"on_error": on_error or {}}
    if unknown:
        reject_keywords(handler, unknown)
    if topic is _REQUIRED:
        raise TypeError('@handler needs a topic, as in @handler("orders.paid")')
    try:
        validate_topic(topic)
    except InvalidMessage as error:
        raise HandlerError(
            f'@handler needs a topic, as in @handler("orders.paid"): {error}'
        ) from error

    def describe(option: str) -> str:
        return f"@handler({topic!r}, {option}=…)"

    if not isinstance(queue, str):
        raise invalid_value(describe("queue"), "a queue name", queue, HandlerError)
    options = parse_options(arguments, describe)
    try:
        window_ms = _parse_batching(batch, across_groups, coalesce, window, describe)
        schedule = build_schedule(topic, queue, arguments, describe, get_default_timezone_name)
    except ConfigurationError as error:
        raise HandlerError(str(error)) from error

    def register(function: Callable[[Any], R]) -> Handler[R]:
        # Stacked decorators register one function for several topics.
        function = function.function if isinstance(function, Handler) else function
        _validate_function(topic, function)
        instance = Handler(
            topic,
            function,
            queue=queue,
            batch=batch,
            across_groups=across_groups,
            coalesce=coalesce,
            window_ms=window_ms,
            schedule=schedule,
            **vars(options),
        )
        register_handler(instance, call_sites(sys._getframe(1)))
        return instance

    return register


def _parse_batching(
    batch: int | None, across_groups: object, coalesce: object, window: object, describe: Describe
) -> int:
    """Validate the options that combine messages, and return the window in milliseconds, or 0."""
    if batch is not None:
        validators.validate_integer(describe("batch"), batch, 1, MAX_BATCH, error=HandlerError)
    if validators.boolean(describe("across_groups"), across_groups) and batch is None:
        raise HandlerError(
            f"{describe('across_groups')} requires the batch option (an integer from 1 to"
            f" {MAX_BATCH})"
        )
    if validators.boolean(describe("coalesce"), coalesce) and batch is not None:
        raise HandlerError(
            f"{describe('coalesce')} cannot be combined with batch={batch}: use 'coalesce' to"
            " receive only the newest message, or 'batch' to receive all messages"
        )
    if window is None:
        return 0
    seconds = validators.seconds(describe("window"), window)
    if not coalesce and (batch or 1) < 2:
        raise HandlerError(
            f"{describe('window')}: window={window!r} requires coalesce=True or a batch of at"
            " least 2. To handle each message by itself, remove window. With batch, the handler"
            " receives a list. coalesce discards all but a group's newest message"
        )
    return round(seconds * 1000)


def _validate_function(topic: str, function: object) -> None:
    """Raise HandlerError if the object cannot be used as a handler."""
    label = f"the handler of {topic!r}, {get_dotted_path(function)},"
    is_task = hasattr(type(function), "enqueue")
    if not callable(function) or isinstance(function, type) or is_task:
        raise HandlerError(f"{label} must be a function that takes a delivery")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise HandlerError(f"{label} must not be a generator: its body would never run")
    try:
        # Check the outermost signature: a decorator may pass extra arguments to the function
        # that it wraps.
        get_signature(function, follow_wrapped=False).bind(object())
    except TypeError as error:
        raise HandlerError(f"{label} must take one argument, the delivery: {error}") from error
    except ValueError:
        return  # Some builtins have no signature to check.
