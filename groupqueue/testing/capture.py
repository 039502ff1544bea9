"""Capture published messages in tests instead of sending them."""

from __future__ import annotations

import contextlib
import datetime
import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, overload

from groupqueue.common.durations import Duration, to_seconds
from groupqueue.common.signatures import get_cached_signature, is_decorated
from groupqueue.conf import get_config
from groupqueue.core.display_names import TASK_TOPICS, get_name
from groupqueue.core.message_options import encode_due_time
from groupqueue.core.messages import DedupBy, Envelope, Outgoing, from_epoch_ms
from groupqueue.handlers.argument_types import Arguments, find_types, to_strings
from groupqueue.publishing.sending import captures
from groupqueue.testing import simulated_commits

if TYPE_CHECKING:
    from django.tasks.base import Task

log = logging.getLogger("groupqueue")

MAX_DESCRIPTION_LENGTH = 300
_COMMIT_HINT = (
    "messages are sent after the commit, and a TestCase never commits. Wrap the code under test in"
    " captureOnCommitCallbacks(execute=True), inside capture_published(). With pytest, use"
    " django_capture_on_commit_callbacks(execute=True)."
)


@dataclass(slots=True)
class PublishedMessage(Outgoing):
    """A captured message, with the options it was published with.

    The payload has made a round trip through the queue's codec, so with JSON a tuple becomes a
    list and a date becomes a string. It is not converted to the handler's payload type. Durations
    are in seconds, and `eta` is an aware datetime with millisecond precision.

    Attributes:
        id: The message id.
        queue: Name of the queue.
    """

    id: str = field(kw_only=True)
    queue: str = field(kw_only=True)

    def __str__(self) -> str:
        details: dict[str, Any] = {"group": self.group, "payload": self.payload}
        defaults = {"queue": "default", "priority": 0, "headers": {}}
        details |= {
            name: value for name in defaults if (value := getattr(self, name)) != defaults[name]
        }
        details |= self.options
        return _describe(self.topic, details)


class MessageCriteria(TypedDict, total=False):
    """The `PublishedMessage` fields that captured messages can be filtered by."""

    id: str
    queue: str
    payload: Any
    group: str | None
    priority: int | None
    headers: Mapping[str, Any] | None
    delay: Duration | None
    eta: datetime.datetime | None
    hold: bool
    dedup_key: str | None
    dedup_window: Duration | None
    dedup_by: DedupBy | None
    expires_in: Duration | None
    width: int | None


class PublishedMessages(Sequence[PublishedMessage]):
    """The sequence of messages captured by `capture_published`, in the order they were sent."""

    def __init__(self, queue: str | None = None) -> None:
        self.queue = queue
        """The queue whose messages are captured; None for all queues."""
        self._messages: list[PublishedMessage] = []
        self._earlier_ids = _get_pending_ids()
        """The uncommitted messages from before the capture, such as those of `setUp()`."""

    @overload
    def __getitem__(self, index: int) -> PublishedMessage: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[PublishedMessage]: ...
    def __getitem__(self, index: int | slice) -> PublishedMessage | Sequence[PublishedMessage]:
        return self._messages[index]

    def __len__(self) -> int:
        return len(self._messages)

    def __repr__(self) -> str:
        return f"<PublishedMessages {self._messages!r}>"

    def topics(self) -> list[str]:
        """List the topics of the captured messages.

        Returns:
            One topic per message, in order.
        """
        return [message.topic for message in self]

    def matching(
        self, topic: str | None = None, **criteria: Unpack[MessageCriteria]
    ) -> list[PublishedMessage]:
        """Filter the captured messages.

        Args:
            topic: The topic or a task's dotted path, or None for any.
            **criteria: Expected values of `PublishedMessage` fields. Payloads, headers and
                durations can be given in the form that was passed to `publish`.

        Returns:
            The messages that match all criteria.

        Raises:
            TypeError: If a keyword is not a field name.
        """
        field_names = [option.name for option in fields(PublishedMessage)]
        for name in criteria:
            if name not in field_names:
                raise TypeError(
                    f"PublishedMessage has no field {name!r}; choices are {', '.join(field_names)}"
                )
        return [
            message
            for message in self
            if topic in (None, message.topic, get_name(message.topic, message.payload))
            and all(_field_matches(message, name, value) for name, value in criteria.items())
        ]

    def assert_published(
        self, topic: str, *, count: int | None = None, **criteria: Unpack[MessageCriteria]
    ) -> list[PublishedMessage]:
        """Assert that a matching message was published.

        Args:
            topic: The expected topic, or a task's dotted path.
            count: The exact number of matches to expect. By default, at least one.
            **criteria: Expected field values, as for `matching`.

        Returns:
            The matching messages.

        Raises:
            AssertionError: If the number of matches is not as expected.
            TypeError: If a keyword is not a field name.
        """
        matches = self.matching(topic, **criteria)
        if len(matches) == count or (count is None and matches):
            if count is not None:
                _warn_about_unseen(self._get_uncommitted().matching(topic, **criteria))
            return matches
        times = _describe_count(count)
        raise AssertionError(
            f"expected {_describe(topic, criteria)} to be published{times},"
            f" found {len(matches) or 'none'}. {self._summarize()}"
        )

    def assert_enqueued(
        self, task: Task[..., Any], /, *args: Any, **kwargs: Any
    ) -> list[PublishedMessage]:
        """Assert that a task was enqueued with these arguments.

        Args:
            task: The task. The options set by `using()` are not compared.
            *args: The arguments, as for `enqueue()`. Passing one by position or by name, or
                omitting its default value, makes no difference. `mock.ANY` matches any value.
            **kwargs: The keyword arguments. Unless the task itself accepts `count`, that is the
                exact number of matches to expect. If it is the only argument, every call matches.

        Returns:
            The matching messages.

        Raises:
            AssertionError: If the number of matches is not as expected.
            TypeError: If `count` is 0 and the arguments don't fit the task, so could never match.
        """
        count = None if _accepts_count(task) else kwargs.pop("count", None)
        expected = None
        if count is None or args or kwargs:
            expected = _bind(task, args, kwargs, must_fit=count == 0)
        matches = self._find_calls(task, expected)
        if len(matches) == count or (count is None and matches):
            if count is not None:
                _warn_about_unseen(self._get_uncommitted()._find_calls(task, expected))
            return matches
        call = _describe(task.module_path, expected or {})
        times = _describe_count(count)
        raise AssertionError(f"expected {call} to be enqueued{times}. {self._summarize()}")

    def assert_nothing_published(self) -> None:
        """Assert that no message was published.

        Raises:
            AssertionError: If any message was captured.
        """
        if self:
            raise AssertionError(f"expected nothing to be published. {self._summarize()}")
        _warn_about_unseen(self._get_uncommitted())

    def clear(self) -> None:
        """Discard the messages captured so far."""
        self._messages.clear()
        self._earlier_ids = _get_pending_ids()

    def add(self, queue: str, envelopes: Sequence[Envelope]) -> None:
        """Record messages. Called by `capture_published`.

        Args:
            queue: Name of the queue they were published to.
            envelopes: The encoded messages.
        """
        codec = get_config(queue).codec
        for envelope in envelopes:
            content = codec.decode(envelope.body)
            self._messages.append(
                PublishedMessage(
                    content.topic,
                    content.payload,
                    id=envelope.id,
                    queue=queue,
                    group=None if envelope.group == envelope.id else envelope.group,
                    priority=envelope.tier,
                    headers=content.headers,
                    **{
                        name: _normalize_option(name, value)
                        for name, value in envelope.given.items()
                    },
                )
            )

    def _find_calls(
        self, task: Task[..., Any], arguments: dict[str, Any] | None
    ) -> list[PublishedMessage]:
        calls = [call for call in self.matching(task.module_path) if call.topic in TASK_TOPICS]
        if arguments is None:
            return calls
        return [call for call in calls if _arguments_match(call, task, arguments)]

    def _get_uncommitted(self) -> PublishedMessages:
        """Return the messages that are missing only because a TestCase never commits."""
        uncommitted = PublishedMessages(self.queue)
        for queue, envelope in simulated_commits.get_pending():
            if self.queue in (None, queue) and envelope.id not in self._earlier_ids:
                uncommitted.add(queue, [envelope])
        return uncommitted

    def _summarize(self) -> str:
        if self:
            lines = [f"\n  {number}. {message}" for number, message in enumerate(self, 1)]
            return f"Published, in this order:{''.join(lines)}"
        if simulated_commits.has_unsent():
            return (
                "Nothing was published, but publish() was called in a transaction that is still"
                f" open: {_COMMIT_HINT}"
            )
        return "Nothing was published."


@contextlib.contextmanager
def capture_published(queue: str | None = None) -> Iterator[PublishedMessages]:
    """Capture messages instead of sending them, for the duration of a `with` block.

    Messages are still validated, wait for the commit inside `atomic()`, and trigger the
    `message_published` signal.

    Example::

        with capture_published() as published:
            pay(order)
        published.assert_published("orders.paid", group="order-17")

    Args:
        queue: Only capture this queue, and send other messages as usual. Defaults to all queues.

    Yields:
        A sequence that grows as messages are published.

    Raises:
        UnknownQueue: If the queue is not configured.
    """
    if queue is not None:
        get_config(queue)
    published = PublishedMessages(queue)
    captures.append(published)
    try:
        yield published
    finally:
        # Compare by identity: list.remove() could match another capture with equal messages.
        captures[:] = [capture for capture in captures if capture is not published]


# Helpers ---------------------------------------------------------------------------------


def _get_pending_ids() -> set[str]:
    return {envelope.id for _, envelope in simulated_commits.get_pending()}


def _warn_about_unseen(messages: Sequence[PublishedMessage]) -> None:
    if not messages:
        return
    name = get_name(messages[0].topic, messages[0].payload)
    text = f"This assertion passed only because it cannot see {name!r}: {_COMMIT_HINT}"
    try:
        warnings.warn(text, RuntimeWarning, stacklevel=3)
    except RuntimeWarning:  # With -W error, raising would break tests that used to pass.
        log.warning("%s", text, extra={"action": "assertion_before_commit"})


def _describe_count(count: int | None) -> str:
    return {None: "", 1: " once"}.get(count, f" {count} times")


def _accepts_count(task: Task[..., Any]) -> bool:
    parameters = get_cached_signature(task.func).parameters.values()
    return any(item.name == "count" or item.kind is item.VAR_KEYWORD for item in parameters)


def _field_matches(message: PublishedMessage, name: str, value: Any) -> bool:
    actual = getattr(message, name)
    if actual == _normalize_option(name, value):
        return True
    return name in ("payload", "headers") and _matches_encoded(message, actual, value)


def _arguments_match(
    message: PublishedMessage, task: Task[..., Any], expected: dict[str, Any]
) -> bool:
    actual = _bind(task, *Arguments.from_payload(message.payload).restore())
    return actual.keys() == expected.keys() and all(
        _argument_matches(message, actual[name], value) for name, value in expected.items()
    )


def _argument_matches(message: PublishedMessage, actual: Any, value: Any) -> bool:
    if value == actual:
        return True
    if "types" not in message.payload:
        return _matches_encoded(message, actual, value)
    # Compare the stored forms, in which a tuple equals a list, but a UUID differs from its string.
    try:
        stored = _round_trip(message, [to_strings(actual), find_types(actual)])
        return _matches_encoded(message, stored, [to_strings(value), find_types(value)])
    except Exception:  # A default value may be impossible to encode.
        return False


def _bind(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], *, must_fit: bool = False
) -> dict[str, Any]:
    """Return the arguments of a task by name, including default values."""
    try:
        bound = get_cached_signature(task.func).bind(*[None] * task.takes_context, *args, **kwargs)
    except TypeError as error:
        if must_fit and not is_decorated(task.func):  # A decorator may change the arguments.
            raise TypeError(
                f"the arguments don't fit the task {task.module_path}: {error}"
            ) from None
        return {"*args": list(args), "**kwargs": kwargs}
    bound.apply_defaults()
    return dict(list(bound.arguments.items())[task.takes_context :])


def _matches_encoded(message: PublishedMessage, actual: Any, value: Any) -> bool:
    try:
        return bool(actual == _round_trip(message, value))
    except Exception:  # The value cannot be encoded, e.g. mock.ANY.
        return False


def _round_trip(message: PublishedMessage, value: Any) -> Any:
    codec = get_config(message.queue).codec
    return codec.decode(codec.encode(message.topic, value, None)).payload


def _normalize_option(name: str, value: Any) -> Any:
    """Convert an option to the form used by PublishedMessage."""
    if name in ("delay", "dedup_window", "expires_in") and value is not None:
        return round(to_seconds(value) * 1000) / 1000
    if name == "eta" and isinstance(value, datetime.datetime):
        return from_epoch_ms(int(encode_due_time(None, value, aware_only=False)))
    return value


def _describe(topic: str, details: Mapping[str, Any]) -> str:
    """Describe a message, such as `'orders.paid' with group 'order-17'`. Long text is truncated."""
    text = ", ".join(f"{name} {value!r}" for name, value in details.items())
    if len(text) > MAX_DESCRIPTION_LENGTH:
        text = f"{text[:MAX_DESCRIPTION_LENGTH]}…"
    return f"{topic!r} with {text}" if text else repr(topic)
