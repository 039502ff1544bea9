"""Which function handles a topic."""

from __future__ import annotations

import datetime
import functools
import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Generic, Literal, TypedDict, TypeVar, Unpack, overload

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.db import DEFAULT_DB_ALIAS, connections
from django.utils.module_loading import autodiscover_modules
from django.utils.timezone import get_default_timezone_name

from groupqueue import conf, signals
from groupqueue.core.calls import MAX_BATCH
from groupqueue.core.delivery import Delivery
from groupqueue.core.message_validation import validate_topic
from groupqueue.core.messages import Envelope, Publication
from groupqueue.core.payload_types import PayloadConverter, PayloadType, get_payload_type
from groupqueue.core.retries import OnExhausted, RetryPolicy
from groupqueue.core.schedules import Missed, Overlap, Schedule, build_schedule
from groupqueue.core.signatures import copy_method_signature
from groupqueue.core.source_locations import CallSite, call_sites, wrapped_callables
from groupqueue.exceptions import (
    ConfigurationError,
    HandlerError,
    InvalidMessage,
    Reject,
    Retry,
)

log = logging.getLogger("groupqueue")

MOST_WARNINGS = 100

once_database: ContextVar[str] = ContextVar("groupqueue_once_database", default="")
"""The database in whose transaction a handler with `once` runs; it keeps what that publishes."""

R_co = TypeVar("R_co", covariant=True)
R = TypeVar("R")
Backoff = tuple[float, float] | Mapping[str, float]
Publish = Callable[..., str]
APublish = Callable[..., Awaitable[str]]
ErrorPolicy = OnExhausted | Literal["retry"] | Mapping[str, Any]


class Handler(Generic[R_co]):
    """A function and the topic it handles. A test can call it like the function itself.

    It takes a Delivery, or with `batch` a list of them.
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
    ) -> None:
        functools.update_wrapper(self, function)
        self.topic = topic
        self.function = function
        self.queue = queue
        """The queue to which its own `publish` sends by default."""
        self.batch = batch
        """How many messages of one group a call takes at most; None for one, not in a list."""
        self.is_async = _is_async(function)
        self.timeout_seconds = timeout_seconds
        """How long a call may take; None for the queue's HANDLER_TIMEOUT."""
        self.schedule = schedule
        """When its topic gets a message by itself, if ever."""
        self.once = once
        """The database on which a message has its effect once; empty for none."""
        self._policy_changes = dict(policy_changes)
        self._error_policies = dict(error_policies)
        if self.is_async:
            markcoroutinefunction(self)

    def __call__(self, delivery: Delivery | list[Delivery]) -> R_co:
        result = self.function(delivery)
        if result is not None and not self.is_async and inspect.iscoroutine(result):
            # A decorator has hidden that the function is async. None of its code has run, so the
            # message must not count as handled.
            result.close()
            raise HandlerError(
                f"{self!r} returned a coroutine but is not declared with async def:"
                " one of its decorators must be made async as well"
            )
        return result

    def __repr__(self) -> str:
        return f"<Handler {self.where} of {self.topic!r}>"

    @property
    def where(self) -> str:
        """The dotted path of the function."""
        return _where(self.function)

    @functools.cached_property
    def payload_type(self) -> PayloadType:
        """Which type the function's annotations give its payloads; found out when first asked."""
        return get_payload_type(self.function)

    @functools.cached_property
    def read_payload(self) -> PayloadConverter | None:
        """What makes payloads that type; None when the function takes them as they are decoded."""
        return self.payload_type.read

    def policy_for(self, policy: RetryPolicy) -> RetryPolicy:
        """Return a queue's retry policy, changed by this handler's own options."""
        return replace(policy, **self._policy_changes) if self._policy_changes else policy

    def policy_after(self, error: BaseException, policy: RetryPolicy) -> RetryPolicy:
        """Return the policy for a message whose handler raised this error.

        If `on_error` names several of the error's classes, the most specific one decides. Retry and
        Reject are not looked up: they say themselves what happens to the message.
        """
        policy = self.policy_for(policy)
        if not self._error_policies or isinstance(error, Retry | Reject):
            return policy
        for kind in type(error).__mro__:
            if kind in self._error_policies:
                return replace(policy, **self._error_policies[kind])
        return policy

    def timeout_for(self, config: conf.QueueConfig) -> float | None:
        """Return the seconds that a call may take for a message of this queue."""
        return config.handler_timeout if self.timeout_seconds is None else self.timeout_seconds

    @copy_method_signature(Publication)
    def publish(self, payload: Any, **options: Any) -> str:
        """Publish a message of this topic; return its id. Options as for `publish`."""
        publish, _ = _known_publishing()
        return publish(self.topic, payload, **{"queue": self.queue} | options)

    @copy_method_signature(Publication)
    async def apublish(self, payload: Any, **options: Any) -> str:
        """Publish a message of this topic; return its id. Options as for `apublish`."""
        _, apublish = _known_publishing()
        return await apublish(self.topic, payload, **{"queue": self.queue} | options)


class PolicyOptions(TypedDict, total=False):
    """What a handler may declare differently from its queue's settings."""

    queue: str
    max_attempts: int | None
    max_crashes: int | None
    backoff: Backoff | None
    max_block: float | datetime.timedelta | None
    on_exhausted: OnExhausted | None
    on_error: Mapping[type[BaseException], ErrorPolicy] | None
    timeout: float | None
    cron: str | None
    every: float | datetime.timedelta | str | None
    timezone: str | None
    group: str | None
    missed: Missed | None
    overlap: Overlap | None
    once: bool | str


@overload
def handler(
    topic: str, *, batch: None = None, **options: Unpack[PolicyOptions]
) -> Callable[[Callable[[Delivery], R]], Handler[R]]: ...


@overload
def handler(
    topic: str, *, batch: int, **options: Unpack[PolicyOptions]
) -> Callable[[Callable[[list[Delivery]], R]], Handler[R]]: ...


def handler(
    topic: str,
    *,
    queue: str = "default",
    batch: int | None = None,
    max_attempts: int | None = None,
    max_crashes: int | None = None,
    backoff: Backoff | None = None,
    max_block: float | datetime.timedelta | None = None,
    on_exhausted: OnExhausted | None = None,
    on_error: Mapping[type[BaseException], ErrorPolicy] | None = None,
    timeout: float | None = None,
    cron: str | None = None,
    every: float | datetime.timedelta | str | None = None,
    timezone: str | None = None,
    group: str | None = None,
    missed: Missed | None = None,
    overlap: Overlap | None = None,
    once: bool | str = False,
) -> Callable[[Callable[[Any], R]], Handler[R]]:
    """Declare a function, sync or async, to be the handler of a topic.

    It takes one Delivery. What it returns is ignored, and an error that it raises is a failed
    attempt. It handles the topic's messages of all queues; `queue` is where its own `publish`
    sends. The other options replace the queue's MAX_ATTEMPTS, MAX_CRASHES, BACKOFF, MAX_BLOCK,
    ON_EXHAUSTED and HANDLER_TIMEOUT.

    Where it is annotated with Delivery[OrderPaid], its payloads are checked and made that type.

    `on_error` sets other rules for classes of errors. "retry" keeps the handler's own rules. A word
    of `on_exhausted` gives the message up at once. A mapping changes `max_attempts`, `backoff`,
    `max_block` or `on_exhausted`:
    `on_error={ValueError: "dead_letter", OSError: {"max_attempts": 20}}`.

    With `batch`, 1 to 1,000, it takes a list of up to so many deliveries, which follow one
    another in one group. When it returns, all of them are finished; Delivery.acknowledge finishes
    some. A message that was tried before is delivered alone.

    With `cron="0 3 * * *"` or `every="15m"` workers publish a message of the topic at each such
    time, in `group`, else in a group called after the topic. `timezone` is that of `cron`, else
    TIME_ZONE. For times at which no worker ran there is one message, or with `missed="skip"` none;
    a message whose predecessor is not done queues up, or with `overlap="skip"` is left out.

    With `once` it runs in a transaction of the database 'default', or of the one named, which also
    notes the message: delivered again, it has no second effect there.

    Raises HandlerError when it cannot be a handler, or when the topic has another.
    """
    try:
        validate_topic(topic)
    except InvalidMessage as error:
        raise HandlerError(
            f'@handler needs a topic, as in @handler("orders.paid"): {error}'
        ) from error
    if not isinstance(queue, str):
        raise HandlerError(f"@handler({topic!r}, queue=…) must be a queue's name, not {queue!r}")
    if batch is not None and (type(batch) is not int or not 1 <= batch <= MAX_BATCH):
        raise HandlerError(
            f"@handler({topic!r}, batch=…) must be an integer from 1 to {MAX_BATCH}, not {batch!r}"
        )
    given = {
        "max_attempts": max_attempts,
        "max_crashes": max_crashes,
        "backoff": backoff,
        "max_block": max_block,
        "on_exhausted": on_exhausted,
    }
    changes = _policy_changes(topic, "", given)
    error_policies = _error_policies(topic, on_error or {})
    timeout_seconds = _checked_option(topic, "timeout", "HANDLER_TIMEOUT", timeout)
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

    database = _checked_database(topic, once)

    def register(function: Callable[[Any], R]) -> Handler[R]:
        # @handler("a") above @handler("b"): one function for two topics.
        function = function.function if isinstance(function, Handler) else function
        _refuse_unfit(topic, function)
        declared = Handler(
            topic,
            function,
            queue=queue,
            batch=batch,
            policy_changes=changes,
            error_policies=error_policies,
            timeout_seconds=timeout_seconds,
            schedule=schedule,
            once=database,
        )
        _register(declared, call_sites(sys._getframe(1)))
        return declared

    return register


def largest_batch() -> int:
    """Return the largest `batch` of all handlers."""
    return max((declared.batch or 1 for declared in _handlers.values()), default=1)


def exhausts_on_first_crash(config: conf.QueueConfig) -> bool:
    """Say whether a queue or a handler gives a message up after a single crash.

    The crash may have been caused by another message that was in flight in the same process.
    """
    policies = (config.policy, *(h.policy_for(config.policy) for h in _handlers.values()))
    return any(policy.is_poison(1) for policy in policies)


def get_handler(topic: str) -> Handler[Any] | None:
    """Return the handler of a topic, or None when this process knows none."""
    return _handlers.get(topic)


def registered() -> Mapping[str, Handler[Any]]:
    """Return all handlers by topic; handlers declared later are added to it."""
    return MappingProxyType(_handlers)


def autodiscover() -> None:
    """Import the module `handlers` of every installed app that has one."""
    global _is_complete  # noqa: PLW0603 - set once, when Django has loaded the apps
    autodiscover_modules("handlers")
    _is_complete = True


def warn_if_unhandled(topic: str) -> None:
    """Warn, once, of a topic that none of the project's handlers has: it may be mistyped.

    A process without any handler of its own only publishes, for workers of another project.
    """
    if topic in _handlers or not _is_complete or topic in _warned_topics:
        return
    if all(_where(declared).startswith("groupqueue.") for declared in _handlers.values()):
        return  # they run tasks
    if len(_warned_topics) < MOST_WARNINGS:
        _warned_topics.add(topic)
        log.warning(
            "a message is published for topic %r, which no handler of this project has",
            topic,
            extra={"action": "unknown_topic_published", "topic": topic},
        )


def set_publishing(publish: Publish, apublish: APublish) -> None:
    """Set the functions with which handlers publish.

    groupqueue.publishing calls this, since it imports this module and not the other way round.
    """
    global _publishing  # noqa: PLW0603 - set once, when groupqueue.publishing is imported
    _publishing = publish, apublish


def send_published_signals(
    queue: str, envelopes: Sequence[Envelope], left_out: Collection[int]
) -> None:
    """Send the signal message_published for messages that a queue has taken."""
    for sender, arguments in published_signal_arguments(queue, envelopes, left_out):
        signals.send(signals.message_published, sender, **arguments)


def published_signal_arguments(
    queue: str, envelopes: Sequence[Envelope], left_out: Collection[int]
) -> Iterator[tuple[Handler[Any] | None, dict[str, str]]]:
    """Return sender and arguments of message_published for each message that was stored.

    Returns nothing when the signal has no receivers.
    """
    if not signals.message_published.receivers:
        return
    for number, envelope in enumerate(envelopes):
        if number not in left_out:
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
_is_complete = False
_warned_topics: set[str] = set()
_publishing: tuple[Publish, APublish] | None = None


def _checked_database(topic: str, once: object) -> str:
    """Return the database on which messages have their effect once; empty for none."""
    if once is False:
        return ""
    if not conf.has_outbox():
        raise HandlerError(f"@handler({topic!r}, once=…) needs an app: {conf.OUTBOX_ADVICE}")
    if once is True:
        return DEFAULT_DB_ALIAS
    if isinstance(once, str) and once in connections:
        return once
    known = " or ".join(map(repr, connections))
    raise HandlerError(
        f"@handler({topic!r}, once=…) must be True, or a database of DATABASES, {known},"
        f" not {once!r}"
    )


def _register(declared: Handler[Any], sites: Sequence[CallSite]) -> None:
    """Add a handler. It may replace only itself, as when its module is reloaded."""
    present = _handlers.get(declared.topic)
    if present is not None and present.function is not declared.function:
        first, second = present.where, declared.where
        # All functions that a decorator wraps without functools.wraps have the same local name.
        if (
            first == second
            and "<" in first
            and wrapped_callables(present.function) != wrapped_callables(declared.function)
        ):
            for before, now in zip(_declared_at[declared.topic], sites, strict=True):
                if before.differs_from(now):
                    first, second = f"{first} at {before}", f"{second} at {now}"
                    break
        if first != second:
            raise HandlerError(
                f"topic {declared.topic!r} has two handlers, {first} and {second}:"
                " give one of them another topic"
            )
    _handlers[declared.topic] = declared
    _declared_at[declared.topic] = sites


def _known_publishing() -> tuple[Publish, APublish]:
    if _publishing is None:
        raise HandlerError(
            "a handler can publish once Django is set up with 'groupqueue' in INSTALLED_APPS"
        )
    return _publishing


def _policy_changes(topic: str, path: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a RetryPolicy that options change; None changes nothing.

    `path` is how errors name the mapping that has the options; empty for those of `handler`.
    """
    changes = {
        name: _checked_option(topic, f"{path}{name}", name.upper(), value)
        for name, value in given.items()
        if value is not None
    }
    changes |= changes.pop("backoff", {})
    if "max_block" in changes:
        changes["max_block_seconds"] = changes["outage_seconds"] = changes.pop("max_block")
    if "max_attempts" in changes:
        changes["outage_seconds"] = None  # said for these errors, so it holds for trouble outside
    return changes


def _error_policies(
    topic: str, on_error: Mapping[type[BaseException], ErrorPolicy]
) -> dict[type[BaseException], dict[str, Any]]:
    if not isinstance(on_error, Mapping):
        raise HandlerError(f"@handler({topic!r}, on_error=…) must be a mapping, not {on_error!r}")
    policies: dict[type[BaseException], dict[str, Any]] = {}
    for kind, policy in on_error.items():
        if not (isinstance(kind, type) and issubclass(kind, BaseException)):
            raise HandlerError(f"@handler({topic!r}, on_error=…): {kind!r} is no class of errors")
        path = f"on_error[{kind.__name__}]"
        if policy == "retry":
            policies[kind] = {}
        elif isinstance(policy, str):
            on_exhausted = _checked_option(topic, path, "ON_EXHAUSTED", policy)
            policies[kind] = _GIVEN_UP_AT_ONCE | {"on_exhausted": on_exhausted}
        elif isinstance(policy, Mapping) and policy.keys() <= _ERROR_OPTIONS:
            policies[kind] = _policy_changes(topic, f"{path} ", policy)
        else:
            raise HandlerError(
                f"@handler({topic!r}, {path}) must be 'retry', one of on_exhausted's words, or a"
                f" mapping of {', '.join(sorted(_ERROR_OPTIONS))}, not {policy!r}"
            )
    return policies


_GIVEN_UP_AT_ONCE = {"max_attempts": 1, "outage_seconds": None}
_ERROR_OPTIONS = frozenset({"max_attempts", "backoff", "max_block", "on_exhausted"})


def _checked_option(topic: str, name: str, key: str, value: object) -> Any:
    try:
        return conf.checked(key, f"@handler({topic!r}, {name}=…)", value)
    except ConfigurationError as error:
        raise HandlerError(str(error)) from error


def _refuse_unfit(topic: str, function: object) -> None:
    """Raise HandlerError for an object that could not handle a message."""
    where = f"the handler of {topic!r}, {_where(function)},"
    if not callable(function) or isinstance(function, type):
        raise HandlerError(f"{where} must be a function that takes a delivery")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise HandlerError(f"{where} contains yield, so calling it would run nothing")
    try:
        # The signature of the decorated function itself: a decorator may pass other arguments to
        # the function that it wraps.
        inspect.signature(function, follow_wrapped=False).bind(object())
    except TypeError as error:
        raise HandlerError(f"{where} must take one argument, the delivery: {error}") from error
    except ValueError:
        return  # Some builtins have no signature to check.


def _is_async(function: Callable[..., Any]) -> bool:
    return iscoroutinefunction(function) or iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - an object with `async def __call__`
    )


def _where(function: object) -> str:
    """Return the dotted path of a function, or the repr of an object without one."""
    module = getattr(function, "__module__", None)
    name = getattr(function, "__qualname__", None)
    return f"{module}.{name}" if module and name else repr(function)
