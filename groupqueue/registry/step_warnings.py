"""Warn about steps, whether tasks or messages, that may not run or may not be waited for."""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from types import MappingProxyType
from typing import NamedTuple

from django.core import checks
from django.core.signals import request_started, setting_changed
from django.dispatch import receiver

from groupqueue.conf import get_config
from groupqueue.core.calls.publish import OtherGroupId, OtherTaskId
from groupqueue.core.delivery import current_delivery
from groupqueue.core.display_names import get_name
from groupqueue.core.messages import Envelope
from groupqueue.database.savepoints import Savepoints
from groupqueue.transport.django_test_hooks import test_starting

log = logging.getLogger("groupqueue")

MAX_CAUSES = 20
"""For each warning, so that topics that are built from data can't crowd out the other warnings."""
MAX_GROUPS = 1000
MAX_PASSABLE_STEPS = 100

_NONE = re.compile(r"(?<![A-Za-z0-9])None(?![A-Za-z0-9])")
_SHARED_NAME_EFFECTS = {
    "group": "Unrelated calls can share that group, so a failure blocks the others",
    "dedup_key": "Unrelated calls can share that key, so only the first of them runs",
}
_SHARED_NAME_REMEDIES = {
    "group": (
        "name the group after another value that its steps share. A task's group can be a function"
        " that chooses the name"
    ),
    "dedup_key": (
        "give those calls no dedup_key. A task's dedup_key can be a function that returns None"
        " when the value is None or empty"
    ),
}


class _PassableStep(NamedTuple):
    """A step that later ones may not wait for."""

    name: str
    joins_at: float
    can_expire: bool


_logged: dict[str, set[tuple[str, ...]]] = {}
"""The logged causes of each warning. They never include a step's payload, group or key."""
_first_steps: dict[str, tuple[str, str]] = {}
"""The queue and the name of this process's first step, by group."""
_passable_steps: ContextVar[Mapping[str, _PassableStep]] = ContextVar(
    "groupqueue_passable_steps", default=MappingProxyType({})
)
"""By group, for the current request or task. Another request's call isn't the next step."""


def warn_about_order(
    name: str, queue: str, envelope: Envelope, *, is_optional: bool, coalesces: bool = False
) -> None:
    """Warn if a step in a named group may not run in the order that the code suggests.

    Args:
        name: A task's dotted path, otherwise the topic.
        queue: Name of the queue.
        envelope: The step's message.
        is_optional: Whether the project has chosen that the group can continue without the step.
        coalesces: Whether the step's waiting calls are merged.
    """
    group = envelope.group
    first_queue, first_name = _first_steps.get(group) or _record_first_step(group, queue, name)
    # Groups that are only a number may stand for rows of different tables.
    if first_queue != queue and not group.isdigit() and not _is_silenced("W021"):
        log_once(
            "%s was enqueued on queue %r, in a group that %s uses on queue %r. They don't wait"
            " for each other, even if one fails. Use one queue for all the steps of a group,"
            " and let the waiting ones finish before you deploy that",
            name,
            queue,
            first_name,
            first_queue,
            extra={"action": "task_queues_differ"},
        )

    options = envelope.options
    joins_at = _parse_due(options.due) if options and options.due and not options.hold else 0
    running = current_delivery.get()
    if running and running.group == group and running.queue == queue:
        # The worker checks for waiting steps when the task returns; see worker/tasks/next_steps.py.
        running._first_enqueued_id = running._first_enqueued_id or envelope.id
        # Neither a reminder nor a coalescing task's run is the rest of the running step.
        is_new_work = coalesces or (bool(joins_at) and running.name != name)
        # The step that waits may be this one, from an earlier attempt.
        may_be_duplicate = options and options.dedup_key and running.deliveries > 1
        if not (running._next_step or is_new_work or may_be_duplicate):
            running._next_step = name

    earlier = _passable_steps.get().get(group)
    if earlier and earlier.name != name:
        _warn_if_passed(earlier, name, joins_at)
    can_expire = options is not None and options.expires_ms is not None and not is_optional
    if joins_at or can_expire:
        _record_passable_step(group, _PassableStep(name, joins_at, can_expire))


def has_formatted_none(text: str, values: object) -> bool:
    """Return whether a group or key has the word None, and no string in `values` explains that."""
    try:
        return bool(_NONE.search(text)) and not _mentions_none(values)
    except RecursionError:  # A custom codec may accept a circular payload.
        return False


def log_none(name: str, option: str) -> None:
    """Warn that a step's group or dedup key was built from a missing value."""
    log_once(
        "%s was enqueued with None or an empty value in its %s. %s. If the value is a primary key,"
        " save the object before enqueuing. If the value can be missing, %s",
        name,
        option,
        _SHARED_NAME_EFFECTS[option],
        _SHARED_NAME_REMEDIES[option],
        extra={"action": "task_name_has_none"},
    )


def warn_about_shared_keys(
    queue: str, envelopes: Sequence[Envelope], duplicates: Mapping[int, str]
) -> None:
    """Warn about steps that were dropped for the dedup key of another task, topic or group."""
    for index, original_id in duplicates.items():
        if isinstance(original_id, OtherGroupId):
            owner = "group"
        elif isinstance(original_id, OtherTaskId) and not _is_silenced("W022"):
            owner = "task or topic"
        else:
            continue
        log_once(
            "%s was dropped because another %s has used its dedup_key. Later steps run without it."
            " Include the name of the %s in the key. Old and new keys don't match, so a duplicate"
            " of a call from before that deploy can run",
            _read_name(queue, envelopes[index]),
            owner,
            owner,
            extra={"action": "task_key_shared"},
        )


def claim_ignored_warning(name: str) -> bool:
    """Return whether the caller is the first to `warn_about_ignored_exceptions` for this name."""
    return _claim("task_exception_ignored", (name,))


def warn_about_ignored_exceptions(name: str, class_names: set[str]) -> None:
    """Warn that a call has succeeded although it created a Retry, Snooze or Reject."""
    # A failing log handler must neither repeat the call nor break its caller's transaction.
    with contextlib.suppress(Exception), Savepoints(only_at_risk=True):
        _log(
            "%s created %s, but caught it or didn't raise it, so the call counted as a success"
            " and its group continues. Raise the exception, and let it leave the function: put"
            " `except (Retry, Snooze, Reject): raise` before any `except Exception`",
            name,
            " and ".join(sorted(class_names)),
            extra={"action": "task_exception_ignored"},
        )


def log_once(message: str, name: str, *details: str, extra: dict[str, str]) -> None:
    """Log a warning about a task or topic, unless this process has already done so."""
    if _claim(message, (name, *details)):
        _log(message, name, *details, extra=extra)


def _claim(warning: str, cause: tuple[str, ...]) -> bool:
    """Record a warning's cause, and return whether it is new."""
    causes = _logged.setdefault(warning, set())
    if cause in causes or len(causes) >= MAX_CAUSES:
        return False
    causes.add(cause)
    return True


def _log(message: str, name: str, *details: str, extra: dict[str, str]) -> None:
    template = f"{message} [{extra['action']}]"
    log.warning(template, name, *details, extra=extra | {"topic": name})


def _read_name(queue: str, envelope: Envelope) -> str:
    try:
        return get_name(envelope.topic, get_config(queue).codec.decode(envelope.body).payload)
    except Exception:  # A malformed row mustn't block the outbox.
        return envelope.topic


def _mentions_none(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(map(_mentions_none, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_mentions_none, value))
    return isinstance(value, str) and "None" in value


def _parse_due(due: str) -> float:
    """Return the timestamp for `EnvelopeOptions.due`, or 0 if it isn't in the future."""
    now = time.time()
    timestamp = int(due) / 1000
    if due.startswith("+"):
        timestamp += now
    # A due time is rounded to milliseconds, so "now" can be slightly in the future.
    return timestamp if timestamp > now + 0.001 else 0


def _record_first_step(group: str, queue: str, name: str) -> tuple[str, str]:
    # Replace the newest entry. Evicting the oldest would miss two long loops over the same groups.
    if len(_first_steps) >= MAX_GROUPS:
        _first_steps.popitem()
    return _first_steps.setdefault(group, (queue, name))


def _record_passable_step(group: str, step: _PassableStep) -> None:
    steps = dict(_passable_steps.get())  # Copies of this context share the old mapping.
    if not steps:  # Connect late, so that other projects' requests don't pay for a receiver.
        request_started.connect(_forget_passable_steps)
    elif len(steps) >= MAX_PASSABLE_STEPS:
        steps.popitem()
    steps[group] = step
    _passable_steps.set(steps)


@receiver(test_starting)
def _forget_passable_steps(**_: object) -> None:
    _passable_steps.set({})


def _warn_if_passed(earlier: _PassableStep, name: str, joins_at: float) -> None:
    if earlier.joins_at > (joins_at or time.time()):
        log_once(
            "%s is delayed, so %s, which was enqueued after it in the same group, runs first. To"
            " make the group wait, raise Snooze until it is due instead of using run_after, or"
            " publish with hold=True. If that order is right, enqueue the delayed step last",
            earlier.name,
            name,
            extra={"action": "task_may_be_passed"},
        )
    elif earlier.can_expire and not _is_silenced("W023"):
        log_once(
            "%s has expires_in. If it expires, even after failed attempts, %s runs without it."
            " For a deadline that halts the group, use retry_for instead",
            earlier.name,
            name,
            extra={"action": "task_may_be_passed"},
        )


def _is_silenced(check: str) -> bool:
    return checks.Warning("", id=f"groupqueue.{check}").is_silenced()


@receiver(setting_changed)
def _reset(**_: object) -> None:
    _logged.clear()
    _first_steps.clear()
    _forget_passable_steps()
