"""The `Handler` class: a function, its topic and its options.

Many tasks share one topic, and so one registered handler. Each task gets a *variant*: an
unregistered copy of that handler with the task's own function and options.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from asgiref.sync import iscoroutinefunction, markcoroutinefunction

from groupqueue import conf
from groupqueue.conf.handler_options import HandlerOptions
from groupqueue.core.delivery import Delivery
from groupqueue.core.display_names import to_label
from groupqueue.core.handler_source_locations import (
    get_dotted_path,
)
from groupqueue.core.payload_types import PayloadConverter, PayloadType, get_payload_type
from groupqueue.core.periodic_schedules import Schedule
from groupqueue.core.retries import UNLIMITED_ATTEMPTS, RetryPolicy
from groupqueue.exceptions import (
    HandlerError,
    HandlerTimeout,
    Reject,
    Retry,
)
from groupqueue.handlers.task_descriptions import TaskDescription
from groupqueue.publishing import TopicPublisher

if TYPE_CHECKING:
    from groupqueue.core.inspection.stored_messages import StoredMessage
    from groupqueue.core.settlements import TaskSuccess

R_co = TypeVar("R_co", covariant=True)

# Like any crash, a timeout is retried immediately and is only limited by `max_crashes`.
_TIMEOUT_DEFAULTS: dict[str, Any] = {"max_attempts": UNLIMITED_ATTEMPTS, "backoff_base_seconds": 0}


class Handler(TopicPublisher, Generic[R_co]):
    """A function registered for a topic. Create one with the `handler` decorator.

    Calling the handler calls the function, which is useful in tests. It takes a `Delivery`, or a
    list of them if `batch` is set.
    """

    _find_once_database: Callable[[Any], str | None] | None = None
    """For tasks, returns a payload's `once` database, "" without one, or None if unknown."""
    _describe_task: Callable[[str], TaskDescription | None] | None = None
    """For tasks, returns the parameters and options of the task with a dotted path."""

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
        expected_errors: tuple[type[BaseException], ...] = (),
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
        self.has_equal_arguments: Callable[[Any, Any], bool] | None = None
        """For a task that coalesces, compares the arguments in two payloads."""
        self.enqueue_again: Callable[[str, StoredMessage, str, str], str] | None = None
        """For tasks, enqueues a new call, given a queue, an earlier message and a dedup key."""
        self.get_result: Callable[[Delivery], TaskSuccess | None] | None = None
        """For tasks, returns the result to store for a message that committed before a crash."""
        self.find_once_databases: Callable[[], list[str]] = list
        """For tasks, lists the databases of the variants that use `once`."""
        self.find_schedules: Callable[[], list[Schedule]] = list
        """For tasks, lists the schedules of the variants."""
        self.find_variant: Callable[[str], Handler[Any] | None] = lambda _name: None
        """For tasks, returns the variant for a dotted path, or None if it can't be loaded."""
        self.defers_once = False
        """Whether the function applies `once` itself. See `variant`."""
        self.options = HandlerOptions(
            policy_changes, error_policies, timeout_seconds, once, expected_errors
        )
        """The options that a variant replaces."""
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
        return get_dotted_path(self.function)

    @functools.cached_property
    def payload_type(self) -> PayloadType:
        """The payload type from the function's annotations, resolved on first access."""
        return get_payload_type(self.function)

    @functools.cached_property
    def read_payload(self) -> PayloadConverter | None:
        """The function that converts a payload to `payload_type`, or None if it is untyped."""
        return self.payload_type.read

    def set_resolver(self, resolve: Callable[[Delivery], Handler[Any]]) -> None:
        """Set the function that selects the options for each message. For internal use.

        Args:
            resolve: Returns the `variant` that a worker uses instead of this handler. It runs for
                every message and must not raise.
        """
        self.resolve = resolve

    def variant(
        self, name: str, function: Callable[..., Any], options: HandlerOptions
    ) -> Handler[Any]:
        """Copy this handler for the messages that have a given display name. For internal use.

        The copy has its own function and options, and is not registered.

        Args:
            name: The display name of the messages.
            function: Replaces the handler's function. If `once` is set, it receives
                `call_once(function, delivery)` as its second argument, so that it can do part of
                its work outside the transaction.
            options: Replaces the handler's options.

        Returns:
            The new handler.
        """
        variant = copy.copy(self)
        variant.function = function
        variant.resolve = None
        variant.defers_once = True
        variant.label = to_label(self.topic, name)
        variant.options = options
        variant.once = options.once
        variant.timeout_seconds = options.timeout_seconds
        return variant

    def policy_for(self, policy: RetryPolicy) -> RetryPolicy:
        """Apply this handler's options to a retry policy.

        Args:
            policy: The queue's retry policy.

        Returns:
            The effective policy for this handler.
        """
        changes = self.options.policy_changes
        return replace(policy, **changes) if changes else policy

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
        error_policies = self.options.error_policies
        if isinstance(error, HandlerTimeout):
            changes = {**_TIMEOUT_DEFAULTS, **error_policies.get(HandlerTimeout, {})}
            return replace(self.policy_for(policy), **changes)
        registered = self.signal_sender  # Differs from `self` only for a variant.
        if type(error) in registered.options.error_policies and type(error) not in error_policies:
            # Only the topic has an `on_error` entry for this error. Its retries aren't shortened by
            # the variant's general limits, but the variant decides what happens after them.
            on_exhausted = self.policy_for(policy).on_exhausted
            return replace(registered.policy_after(error, policy), on_exhausted=on_exhausted)
        policy = self.policy_for(policy)
        if not error_policies or isinstance(error, Retry | Reject):
            return policy
        for error_class in type(error).__mro__:
            if error_class in error_policies:
                return replace(policy, **error_policies[error_class])
        return policy

    def timeout_for(self, config: conf.QueueConfig) -> float | None:
        """Get this handler's time limit on a queue.

        Args:
            config: The queue's configuration.

        Returns:
            The limit in seconds, or None if there is none.
        """
        return config.handler_timeout if self.timeout_seconds is None else self.timeout_seconds


def _is_async(function: Callable[..., Any]) -> bool:
    return iscoroutinefunction(function) or iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - an object with `async def __call__`
    )
