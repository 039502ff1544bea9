"""The `@handler` decorator and the registry of handlers by topic."""

from __future__ import annotations

import copy
import datetime
import functools
import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Generic, Literal, Never, TypeVar, overload

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.db import DEFAULT_DB_ALIAS, connections
from django.utils.module_loading import autodiscover_modules
from django.utils.timezone import get_default_timezone_name

from groupqueue import conf, signals
from groupqueue.common.durations import Duration
from groupqueue.core.calls.worker import MAX_BATCH
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import name_readers, to_label
from groupqueue.core.handler_source_locations import CallSite, call_sites, wrapped_callables
from groupqueue.core.message_validation import validate_topic
from groupqueue.core.messages import DedupBy, Envelope
from groupqueue.core.payload_types import PayloadConverter, PayloadType, get_payload_type
from groupqueue.core.periodic_schedules import Missed, Overlap, Schedule, build_schedule
from groupqueue.core.retries import UNLIMITED_ATTEMPTS, OnExhausted, RetryPolicy
from groupqueue.core.settlements import TaskSuccess
from groupqueue.core.unknown_options import hide_unknown, reject_keywords
from groupqueue.exceptions import (
    ConfigurationError,
    HandlerError,
    HandlerTimeout,
    InvalidMessage,
    Reject,
    Retry,
)
from groupqueue.handlers import discovery

log = logging.getLogger("groupqueue")

MAX_WARNED_TOPICS = 100
_REQUIRED: Any = inspect.Parameter.empty  # A signature shows this default as no default.

once_database: ContextVar[str] = ContextVar("groupqueue_once_database", default="")
"""The database alias of the running `once` handler, used for the messages that it publishes."""
once_database_finders: list[Callable[[], list[str]]] = []
"""Functions that list the databases used by handler variants with `once`."""

R_co = TypeVar("R_co", covariant=True)
R = TypeVar("R")
Backoff = tuple[Duration, Duration] | Mapping[str, Duration]
Publish = Callable[..., str]
APublish = Callable[..., Awaitable[str]]
ErrorPolicy = OnExhausted | Literal["retry"] | Mapping[str, Any]


class Handler(Generic[R_co]):
    """A function registered for a topic. Create one with the `handler` decorator.

    Calling the handler calls the function, which is useful in tests. It takes a `Delivery`, or a
    list of them if `batch` is set.
    """

    def __init__(
        self,
        topic: str,
        function: Callable[[Any], R_co],
        *,
        queue: str,
        batch: int | None,
        policy_changes: Mapping[str, Any],
        error_policies: Mapping[type[BaseException], Mapping[str, Any]],
        timeout_seconds: float | None,
        schedule: Schedule | None = None,
        once: str = "",
        across_groups: bool = False,
        coalesce: bool = False,
        window_ms: int = 0,
    ) -> None:
        functools.update_wrapper(self, function)
        self.topic = topic
        """The topic that the handler is registered for."""
        self.function = function
        """The decorated function."""
        self.queue = queue
        """The default queue for `publish`."""
        self.batch = batch
        """The maximum batch size, or None if the function takes a single delivery."""
        self.across_groups = across_groups
        """Whether a batch may contain messages of several groups."""
        self.coalesce = coalesce
        """Whether only the newest of a group's consecutive messages is handled."""
        self.window_ms = window_ms
        """How long to accumulate a group's messages before calling the handler, or 0."""
        self.is_async = _is_async(function)
        """Whether the function is a coroutine function."""
        self.timeout_seconds = timeout_seconds
        """The time limit for a call, or None to use the queue's HANDLER_TIMEOUT."""
        self.schedule = schedule
        """The periodic schedule, if any."""
        self.once = once
        """The database alias used for exactly-once handling, or an empty string."""
        self.label = topic
        """The key for metrics and failure details: the topic, plus the name of a variant."""
        self.signal_sender = self
        """The registered handler. It is also the sender of the signals for its variants."""
        self.resolve: Callable[[Delivery], Handler[Any]] | None = None
        """Returns the variant that handles a message. See `set_resolver`."""
        self.check_arguments: Callable[[Any], str] | None = None
        """For tasks, validates the arguments and returns an error message or an empty string."""
        self.get_result: Callable[[Delivery], TaskSuccess | None] | None = None
        """For tasks, returns the result to store for a message that committed before a crash."""
        self.defers_once = False
        """Whether the function applies `once` itself. See `variant`."""
        self._policy_changes = dict(policy_changes)
        self._error_policies = dict(error_policies)
        if self.is_async:
            markcoroutinefunction(self)

    def __call__(self, delivery: Delivery | list[Delivery]) -> R_co:
        result = self.function(delivery)
        if result is not None and not self.is_async and inspect.iscoroutine(result):
            # A sync decorator wraps an async function. The function body hasn't run, so the
            # message must not count as handled.
            result.close()
            raise HandlerError(
                f"{self!r} returned a coroutine but is not declared with async def: if a decorator"
                " wraps an async function, the decorator's wrapper must be async as well"
            )
        return result

    def __repr__(self) -> str:
        return f"<Handler {self.where} of {self.topic!r}>"

    @property
    def where(self) -> str:
        """The dotted path of the function."""
        return _dotted_path(self.function)

    @functools.cached_property
    def payload_type(self) -> PayloadType:
        """The payload type from the function's annotations, resolved on first access."""
        return get_payload_type(self.function)

    @functools.cached_property
    def read_payload(self) -> PayloadConverter | None:
        """The function that converts a payload to `payload_type`, or None if it is untyped."""
        return self.payload_type.read

    def set_resolver(
        self, read_name: Callable[[Any], object], resolve: Callable[[Delivery], Handler[Any]]
    ) -> None:
        """Set the functions that select a name and options for each message. For internal use.

        Args:
            read_name: Returns the display name for a payload, without importing anything.
            resolve: Returns the `variant` that a worker uses instead of this handler. It runs for
                every message and must not raise.
        """
        name_readers[self.topic] = read_name
        self.resolve = resolve

    def variant(self, name: str, function: Callable[..., Any], **options: Any) -> Handler[Any]:
        """Copy this handler for the messages that have a given display name. For internal use.

        The copy has its own function and options, and is not registered.

        Args:
            name: The display name of the messages.
            function: Replaces the handler's function. If `once` is set, it receives
                `call_once(function, delivery)` as its second argument, so that it can do part of
                its work outside the transaction.
            **options: The retry options, `on_error`, `timeout` and `once`, as in `handler`.

        Returns:
            The new handler.

        Raises:
            HandlerError: If an option is invalid.
        """
        variant = copy.copy(self)
        variant.function, variant.resolve, variant.defers_once = function, None, True
        variant.label = to_label(self.topic, name)
        vars(variant).update(parse_variant_options(name, options))
        return variant

    def policy_for(self, policy: RetryPolicy) -> RetryPolicy:
        """Apply this handler's options to a retry policy.

        Args:
            policy: The queue's retry policy.

        Returns:
            The effective policy for this handler.
        """
        return replace(policy, **self._policy_changes) if self._policy_changes else policy

    def policy_after(self, error: BaseException, policy: RetryPolicy) -> RetryPolicy:
        """Apply this handler's options, including `on_error`, to a retry policy.

        The most specific matching class in `on_error` wins. `on_error` doesn't apply to `Retry`
        and `Reject`, which specify their own outcome. `HandlerTimeout` only matches its own entry.

        Args:
            error: The exception that the handler raised.
            policy: The queue's retry policy.

        Returns:
            The effective policy for this error.
        """
        if isinstance(error, HandlerTimeout):
            changes = {**_TIMEOUT_DEFAULTS, **self._error_policies.get(HandlerTimeout, {})}
            return replace(self.policy_for(policy), **changes)
        base = self.signal_sender
        if (
            base is not self
            and type(error) in base._error_policies.keys() - self._error_policies.keys()
        ):
            # A variant's general retry limits don't shorten the topic's `on_error` retries.
            on_exhausted = self.policy_for(policy).on_exhausted
            return replace(base.policy_after(error, policy), on_exhausted=on_exhausted)
        policy = self.policy_for(policy)
        if not self._error_policies or isinstance(error, Retry | Reject):
            return policy
        for error_class in type(error).__mro__:
            if error_class in self._error_policies:
                return replace(policy, **self._error_policies[error_class])
        return policy

    def timeout_for(self, config: conf.QueueConfig) -> float | None:
        """Get this handler's time limit on a queue.

        Args:
            config: The queue's configuration.

        Returns:
            The limit in seconds, or None if there is none.
        """
        return config.handler_timeout if self.timeout_seconds is None else self.timeout_seconds

    @hide_unknown
    def publish(
        self,
        payload: Any,
        *,
        group: str | None,
        priority: int | None = None,
        headers: Mapping[str, Any] | None = None,
        delay: Duration | None = None,
        eta: datetime.datetime | None = None,
        hold: bool = False,
        dedup_key: str | None = None,
        dedup_window: Duration | None = None,
        dedup_by: DedupBy | None = None,
        expires_in: Duration | None = None,
        width: int | None = None,
        queue: str | None = None,
        on_commit: bool = True,
        using: str | None = None,
        **unknown: Never,
    ) -> str:
        """Publish a message to this handler's topic.

        Takes the same options and raises the same exceptions as `groupqueue.publish`, except that
        `queue` defaults to the handler's queue.

        Returns:
            The message id.
        """
        if unknown:
            reject_keywords(self.publish, unknown)
        publish, _ = _get_publish_functions()
        return publish(
            self.topic,
            payload,
            group=group,
            priority=priority,
            headers=headers,
            delay=delay,
            eta=eta,
            hold=hold,
            dedup_key=dedup_key,
            dedup_window=dedup_window,
            dedup_by=dedup_by,
            expires_in=expires_in,
            width=width,
            queue=self.queue if queue is None else queue,
            on_commit=on_commit,
            using=using,
        )

    @hide_unknown
    async def apublish(
        self,
        payload: Any,
        *,
        group: str | None,
        priority: int | None = None,
        headers: Mapping[str, Any] | None = None,
        delay: Duration | None = None,
        eta: datetime.datetime | None = None,
        hold: bool = False,
        dedup_key: str | None = None,
        dedup_window: Duration | None = None,
        dedup_by: DedupBy | None = None,
        expires_in: Duration | None = None,
        width: int | None = None,
        queue: str | None = None,
        on_commit: bool = True,
        using: str | None = None,
        **unknown: Never,
    ) -> str:
        """Async version of `publish`."""
        if unknown:
            reject_keywords(self.apublish, unknown)
        _, apublish = _get_publish_functions()
        return await apublish(
            self.topic,
            payload,
            group=group,
            priority=priority,
            headers=headers,
            delay=delay,
            eta=eta,
            hold=hold,
            dedup_key=dedup_key,
            dedup_window=dedup_window,
            dedup_by=dedup_by,
            expires_in=expires_in,
            width=width,
            queue=self.queue if queue is None else queue,
            on_commit=on_commit,
            using=using,
        )


@overload
def handler(
    topic: str,
    *,
    queue: str = "default",
    batch: None = None,
    across_groups: Literal[False] = False,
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
    missed: Missed | None = None,
    overlap: Overlap | None = None,
    once: bool | str = False,
) -> Callable[[Callable[[Delivery], R]], Handler[R]]: ...


@overload
def handler(
    topic: str,
    *,
    queue: str = "default",
    batch: int,
    across_groups: bool = False,
    coalesce: Literal[False] = False,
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
    missed: Missed | None = None,
    overlap: Overlap | None = None,
    once: bool | str = False,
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
            final, add an entry for `HandlerTimeout`.
        timeout: Overrides the queue's HANDLER_TIMEOUT.
        cron: Publish a message to the topic on a cron schedule, such as `"0 3 * * *"`.
        every: Publish a message to the topic at a fixed interval, such as `"15m"`.
        timezone: Time zone for `cron`. Defaults to TIME_ZONE.
        group: Group for periodic messages. Defaults to a group named after the topic.
        missed: By default, ticks missed while no worker was running produce one catch-up message.
            Pass "skip" to drop them.
        overlap: By default, a periodic message is queued even if the previous one hasn't finished.
            Pass "skip" to drop it instead.
        once: Run the handler in a transaction that also records the message, so that a redelivery
            has no further effect on that database. Pass True for the default database, or a
            database alias.

    Returns:
        A decorator that registers the function and returns a `Handler`.

    Raises:
        HandlerError: If an option or the function is invalid, or the topic already has a handler.
    """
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
    if not isinstance(queue, str):
        raise HandlerError(f"@handler({topic!r}, queue=…) must be a queue name, got {queue!r}")
    if batch is not None and (type(batch) is not int or not 1 <= batch <= MAX_BATCH):
        raise HandlerError(
            f"@handler({topic!r}, batch=…) must be an integer from 1 to {MAX_BATCH}, got {batch!r}"
        )
    _validate_across_groups(topic, across_groups, batch)
    _validate_coalesce(topic, coalesce, batch)
    window_ms = _parse_window(topic, window, can_gather=coalesce or (batch or 1) > 1)
    options = {
        "max_attempts": max_attempts,
        "max_crashes": max_crashes,
        "backoff": backoff,
        "max_block": max_block,
        "retry_for": retry_for,
        "on_exhausted": on_exhausted,
    }
    overrides = _parse_policy_overrides(topic, "", options)
    error_policies = _parse_error_policies(topic, on_error or {})
    timeout_seconds = _validate_option(topic, "timeout", "HANDLER_TIMEOUT", timeout)
    if cron is not None and timezone is None:
        timezone = get_default_timezone_name()
    try:
        schedule = build_schedule(
            topic,
            cron=cron,
            every=every,
            timezone=timezone,
            group=group,
            missed=missed,
            overlap=overlap,
        )
    except ConfigurationError as error:
        raise HandlerError(str(error)) from error

    database = _validate_once(topic, once)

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
            policy_changes=overrides,
            error_policies=error_policies,
            timeout_seconds=timeout_seconds,
            schedule=schedule,
            once=database,
        )
        _register(instance, call_sites(sys._getframe(1)))
        return instance

    return register


def parse_variant_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the options of `Handler.variant` to its attributes, or raise HandlerError."""
    rest = dict(options)
    timeout = rest.pop("timeout", None)
    return {
        "once": _validate_once(name, rest.pop("once", False)),
        "timeout_seconds": _validate_option(name, "timeout", "HANDLER_TIMEOUT", timeout),
        "_error_policies": _parse_error_policies(name, rest.pop("on_error", {})),
        "_policy_changes": _parse_policy_overrides(name, "", rest),
    }


def get_time_limited_policies(
    attributes: Mapping[str, Any], policy: RetryPolicy
) -> list[RetryPolicy]:
    """Return the handler's retry policies that have a time limit.

    Policies in `on_error` are included. `attributes` is either a handler's attributes or the result
    of `parse_variant_options`.
    """
    general = attributes["_policy_changes"]
    return [
        replace(policy, **general | changes)
        for changes in (general, *attributes["_error_policies"].values())
        if "max_block_seconds" in changes
    ]


def get_once_databases() -> list[str]:
    """Return the database aliases of all handlers and variants that use `once`."""
    aliases = [instance.once for instance in list(registered().values()) if instance.once]
    return aliases + [alias for find in once_database_finders for alias in find()]


def exhausts_on_first_crash(config: conf.QueueConfig) -> bool:
    """Return whether the queue or any handler applies ON_EXHAUSTED after a single crash.

    Such a configuration is risky, because the crash may have been caused by a different message
    that the same process was handling.
    """
    policies = (config.policy, *(h.policy_for(config.policy) for h in _handlers.values()))
    return any(policy.is_poison(1) for policy in policies)


def get_handler(topic: str) -> Handler[Any] | None:
    """Return the handler registered for a topic, or None."""
    return _handlers.get(topic)


def registered() -> Mapping[str, Handler[Any]]:
    """Return a live, read-only view of all handlers, keyed by topic."""
    discover()
    return MappingProxyType(_handlers)


def discover() -> Sequence[discovery.ImportFailure]:
    """Find the handlers outside the `handlers` modules, and return any import failures."""
    return discovery.import_modules(_handlers)


def autodiscover() -> None:
    """Import the `handlers` module of each installed app."""
    global _autodiscovered  # noqa: PLW0603 - set once, when Django has loaded the apps
    autodiscover_modules("handlers")
    _autodiscovered = True


def warn_if_unhandled(topic: str) -> None:
    """Log a warning, once per topic, if the topic has no handler and may be a typo.

    A project without any handlers is assumed to publish for another project's workers.
    """
    if topic in _handlers or not _autodiscovered or topic in _warned_topics:
        return
    if all(_dotted_path(instance).startswith("groupqueue.") for instance in _handlers.values()):
        return  # The built-in task handlers don't count.
    if len(_warned_topics) < MAX_WARNED_TOPICS:
        _warned_topics.add(topic)
        if discovery.may_declare(topic):  # Publishing must not import project code.
            return
        log.warning(
            "Publishing to topic %r, which has no handler in this project",
            topic,
            extra={"action": "unknown_topic_published", "topic": topic},
        )


def set_publish_functions(publish: Publish, apublish: APublish) -> None:
    """Set the functions behind `Handler.publish` and `Handler.apublish`.

    `groupqueue.publishing` injects them to avoid a circular import.
    """
    global _publish_functions  # noqa: PLW0603 - set once, when groupqueue.publishing is imported
    _publish_functions = publish, apublish


def send_published_signals(
    queue: str, envelopes: Sequence[Envelope], skipped: Collection[int]
) -> None:
    """Send `message_published` for each stored message."""
    for sender, arguments in published_signal_arguments(queue, envelopes, skipped):
        signals.send(signals.message_published, sender, **arguments)


def published_signal_arguments(
    queue: str, envelopes: Sequence[Envelope], skipped: Collection[int]
) -> Iterator[tuple[Handler[Any] | None, dict[str, str]]]:
    """Yield the sender and arguments of `message_published` for each stored message.

    Yields nothing if the signal has no receivers.
    """
    if not signals.message_published.receivers:
        return
    for index, envelope in enumerate(envelopes):
        if index not in skipped:
            arguments = {
                "message_id": envelope.id,
                "group": envelope.group,
                "topic": envelope.topic,
                "queue": queue,
            }
            yield get_handler(envelope.topic), arguments


# Helpers -------------------------------------------------------------------------------

_handlers: dict[str, Handler[Any]] = {}
_declared_at: dict[str, Sequence[CallSite]] = {}
_autodiscovered = False
_warned_topics: set[str] = set()
_publish_functions: tuple[Publish, APublish] | None = None


def _validate_once(topic: str, once: object) -> str:
    """Return the database alias for `once`, or an empty string if it is disabled."""
    if once is False:
        return ""
    if not conf.has_outbox():
        raise HandlerError(
            f"@handler({topic!r}, once=…) requires the outbox app: {conf.OUTBOX_HINT}"
        )
    if once is True:
        return DEFAULT_DB_ALIAS
    if isinstance(once, str) and once in connections:
        return once
    aliases = " or ".join(map(repr, connections))
    raise HandlerError(
        f"@handler({topic!r}, once=…) must be True or a database alias ({aliases}), got {once!r}"
    )


def _validate_across_groups(topic: str, across_groups: object, batch: int | None) -> None:
    if not isinstance(across_groups, bool):
        raise HandlerError(
            f"@handler({topic!r}, across_groups=…) must be True or False, got {across_groups!r}"
        )
    if across_groups and batch is None:
        raise HandlerError(
            f"@handler({topic!r}, across_groups=True) requires the batch option (an integer from 1"
            f" to {MAX_BATCH})"
        )


def _validate_coalesce(topic: str, coalesce: object, batch: int | None) -> None:
    if not isinstance(coalesce, bool):
        raise HandlerError(
            f"@handler({topic!r}, coalesce=…) must be True or False, got {coalesce!r}"
        )
    if coalesce and batch is not None:
        raise HandlerError(
            f"@handler({topic!r}, coalesce=True) cannot be combined with batch={batch}: use"
            " 'coalesce' to receive only the newest message, or 'batch' to receive all messages"
        )


def _parse_window(topic: str, window: object, *, can_gather: bool) -> int:
    """Return the window in milliseconds, or 0 if there is none."""
    if window is None:
        return 0
    # A window has the same range as a timeout.
    seconds: float = _validate_option(topic, "window", "HANDLER_TIMEOUT", window)
    if not can_gather:
        raise HandlerError(
            f"@handler({topic!r}, window={window!r}) requires coalesce=True or a batch of at"
            " least 2"
        )
    return round(seconds * 1000)


def _register(instance: Handler[Any], sites: Sequence[CallSite]) -> None:
    """Register a handler.

    A topic can only be registered again by the same function, as happens on a module reload.
    """
    existing = _handlers.get(instance.topic)
    if existing is not None and existing.function is not instance.function:
        first, second = existing.where, instance.where
        # All functions that a decorator wraps without functools.wraps have the same local name.
        if (
            first == second
            and "<" in first
            and wrapped_callables(existing.function) != wrapped_callables(instance.function)
        ):
            for old_site, new_site in zip(_declared_at[instance.topic], sites, strict=True):
                if old_site.differs_from(new_site):
                    first, second = f"{first} at {old_site}", f"{second} at {new_site}"
                    break
        if first != second:
            raise HandlerError(
                f"topic {instance.topic!r} has two handlers, {first} and {second}:"
                " use a different topic for one of them"
            )
    _handlers[instance.topic] = instance
    _declared_at[instance.topic] = sites


def _get_publish_functions() -> tuple[Publish, APublish]:
    if _publish_functions is None:
        raise HandlerError(
            "Handler.publish() requires Django to be set up with 'groupqueue' in INSTALLED_APPS"
        )
    return _publish_functions


def _parse_policy_overrides(topic: str, path: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert handler options to RetryPolicy fields, ignoring those that are None.

    `path` is prepended to option names in error messages.
    """
    overrides = {
        name: _validate_option(topic, f"{path}{name}", name.upper(), value)
        for name, value in options.items()
        if value is not None
    }
    overrides |= overrides.pop("backoff", {})
    if seconds := overrides.pop("retry_for", None):
        for name in ("max_attempts", "max_block"):
            if name in overrides:
                raise HandlerError(
                    f"@handler({topic!r}, {path}retry_for={options['retry_for']!r}) cannot be"
                    f" combined with {name}={options[name]!r}: use retry_for to limit only the"
                    " time, or max_block and max_attempts to limit both time and attempts"
                )
        overrides["max_block_seconds"] = overrides["outage_seconds"] = seconds
        return overrides | {"max_attempts": UNLIMITED_ATTEMPTS}
    if "max_block" in overrides:
        overrides["max_block_seconds"] = overrides["outage_seconds"] = overrides.pop("max_block")
    if "max_attempts" in overrides:
        overrides["outage_seconds"] = None  # An explicit limit also applies to transient errors.
    return overrides


def _parse_error_policies(
    topic: str, on_error: Mapping[type[BaseException], ErrorPolicy]
) -> dict[type[BaseException], dict[str, Any]]:
    if not isinstance(on_error, Mapping):
        raise HandlerError(f"@handler({topic!r}, on_error=…) must be a mapping, got {on_error!r}")
    policies: dict[type[BaseException], dict[str, Any]] = {}
    for error_class, policy in on_error.items():
        if not (isinstance(error_class, type) and issubclass(error_class, BaseException)):
            raise HandlerError(
                f"@handler({topic!r}, on_error=…): {error_class!r} is not an exception class"
            )
        path = f"on_error[{error_class.__name__}]"
        if policy == "retry":
            policies[error_class] = {}
        elif isinstance(policy, str):
            on_exhausted = _validate_option(topic, path, "ON_EXHAUSTED", policy)
            policies[error_class] = _NO_RETRIES | {"on_exhausted": on_exhausted}
        elif isinstance(policy, Mapping) and policy.keys() <= _ERROR_OPTIONS:
            policies[error_class] = _parse_policy_overrides(topic, f"{path} ", policy)
        else:
            raise HandlerError(
                f"@handler({topic!r}, {path}) must be 'retry', an on_exhausted value or a"
                f" mapping of {', '.join(sorted(_ERROR_OPTIONS))}, got {policy!r}"
            )
    if "max_block_seconds" in policies.get(HandlerTimeout, ()):
        raise HandlerError(
            f"@handler({topic!r}, on_error[HandlerTimeout]) doesn't support max_block or"
            " retry_for: use max_attempts to limit the number of timeouts"
        )
    return policies


_NO_RETRIES = {"max_attempts": 1, "outage_seconds": None}
# Like any crash, a timeout is retried immediately and is only limited by `max_crashes`.
_TIMEOUT_DEFAULTS: dict[str, Any] = {"max_attempts": UNLIMITED_ATTEMPTS, "backoff_base_seconds": 0}
_ERROR_OPTIONS = frozenset({"max_attempts", "backoff", "max_block", "retry_for", "on_exhausted"})


def _validate_option(topic: str, name: str, key: str, value: object) -> Any:
    try:
        return conf.validate_option(key, f"@handler({topic!r}, {name}=…)", value)
    except ConfigurationError as error:
        raise HandlerError(str(error)) from error


def _validate_function(topic: str, function: object) -> None:
    """Raise HandlerError if the object cannot be used as a handler."""
    label = f"the handler of {topic!r}, {_dotted_path(function)},"
    if not callable(function) or isinstance(function, type):
        raise HandlerError(f"{label} must be a function that takes a delivery")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise HandlerError(f"{label} must not be a generator: its body would never run")
    try:
        # Check the outermost signature: a decorator may pass extra arguments to the function
        # that it wraps.
        inspect.signature(function, follow_wrapped=False).bind(object())
    except TypeError as error:
        raise HandlerError(f"{label} must take one argument, the delivery: {error}") from error
    except ValueError:
        return  # Some builtins have no signature to check.


def _is_async(function: Callable[..., Any]) -> bool:
    return iscoroutinefunction(function) or iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - an object with `async def __call__`
    )


def _dotted_path(function: object) -> str:
    """Return the dotted path of a function, or the repr of an object without one."""
    module = getattr(function, "__module__", None)
    name = getattr(function, "__qualname__", None)
    return f"{module}.{name}" if module and name else repr(function)
