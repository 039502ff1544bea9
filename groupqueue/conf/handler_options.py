"""Parse the options that handlers, tasks and queue settings share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from django.db import DEFAULT_DB_ALIAS, connections

from groupqueue.common.durations import Duration
from groupqueue.conf.django_settings import OUTBOX_HINT, has_outbox
from groupqueue.core import validators
from groupqueue.core.retries import EXHAUSTED_POLICIES, UNLIMITED_ATTEMPTS, OnExhausted, RetryPolicy
from groupqueue.core.validators import Key, invalid_value
from groupqueue.exceptions import (
    CallEnded,
    ConfigurationError,
    HandlerError,
    HandlerTimeout,
    Reject,
    Retry,
    Snooze,
    StaleLease,
    TaskCancelled,
    UnknownTask,
)

Backoff = tuple[Duration, Duration] | Mapping[str, Duration]
ErrorPolicy = OnExhausted | Literal["retry", "fail"] | Mapping[str, Any]
Describe = Callable[[str], str]
"""Returns an option as the user wrote it, such as `@task(timeout=…)`, for error messages."""

_DEFAULTS = RetryPolicy()

RETRY_OPTIONS: Mapping[str, Key] = {
    "max_attempts": Key(
        _DEFAULTS.max_attempts,
        validators.positive_integer,
        "number of failed attempts before ON_EXHAUSTED applies",
    ),
    "max_crashes": Key(
        _DEFAULTS.max_crashes,
        validators.positive_integer,
        "number of times that workers may crash while handling a message before ON_EXHAUSTED"
        " applies",
    ),
    "backoff": Key((1, 300), validators.backoff, "initial and maximum retry delay, in seconds"),
    "on_exhausted": Key(
        _DEFAULTS.on_exhausted,
        validators.one_of(EXHAUSTED_POLICIES),
        "action to take when a message exhausts its attempts; 'halt' halts its group,"
        " 'halt_named' does too but dead-letters ticks and ungrouped messages, 'dead_letter'"
        " dead-letters the message, and 'dead_letter_group' dead-letters the whole group",
    ),
    "max_block": Key(
        None,
        validators.optional(validators.seconds),
        "number of seconds that a failing message may block its group before ON_EXHAUSTED applies;"
        " None for no time limit",
    ),
    "retry_for": Key(
        None,
        validators.optional(validators.long_seconds),
        "how long to keep retrying a failing message, regardless of the number of attempts (for"
        " example, '3d'); use it instead of MAX_ATTEMPTS and MAX_BLOCK",
    ),
}
"""The options that change the `RetryPolicy`. In upper case, each is also a queue setting."""
OPTIONS = (*RETRY_OPTIONS, "on_error", "timeout", "once")
QUEUE_AND_HANDLER_ONLY = ("max_crashes",)
"""These don't apply to tasks or in `on_error`."""

_CONFLICTS = (("retry_for", "max_attempts"), ("retry_for", "max_block"))
_ERROR_OPTIONS = RETRY_OPTIONS.keys() - QUEUE_AND_HANDLER_ONLY
# These control the worker, or mean that the call couldn't do its work.
_NEVER_EXPECTED = (
    CallEnded,
    HandlerTimeout,
    Reject,
    Retry,
    Snooze,
    StaleLease,
    TaskCancelled,
    UnknownTask,
)


@dataclass(frozen=True)
class HandlerOptions:
    """The validated options of a handler, a task or a queue."""

    policy_changes: Mapping[str, Any] = field(default_factory=dict)
    """The `RetryPolicy` fields to override."""
    error_policies: Mapping[type[BaseException], Mapping[str, Any]] = field(default_factory=dict)
    """The further fields to override for each exception class in `on_error`."""
    timeout_seconds: float | None = None
    once: str = ""
    """The database alias used for exactly-once handling, or an empty string."""
    expected_errors: tuple[type[BaseException], ...] = ()
    """The classes that `on_error` maps to "fail"."""

    def is_expected(self, error: BaseException) -> bool:
        """Return whether the most specific entry of `on_error` for an error is "fail"."""
        for error_class in type(error).__mro__:
            if error_class in self.error_policies:
                return error_class in self.expected_errors and can_be_expected(type(error))
        return False

    def get_time_limited_policies(self, policy: RetryPolicy) -> list[RetryPolicy]:
        """Apply the options and each `on_error` entry, and return the results with a time limit."""
        return [
            replace(policy, **{**self.policy_changes, **changes})
            for changes in (self.policy_changes, *self.error_policies.values())
            if "max_block_seconds" in changes
        ]


def parse_options(
    options: Mapping[str, Any], describe: Describe, *, spell: Callable[[str], str] = str
) -> HandlerOptions:
    """Validate the entries of a mapping that are in OPTIONS, or raise HandlerError.

    `spell` converts the names of the retry options to the user's spelling.
    """
    timeout = options.get("timeout")
    on_error = options.get("on_error", {})
    try:
        return HandlerOptions(
            _parse_retry_options(options, describe, spell),
            _parse_error_policies(on_error, describe),
            None if timeout is None else validators.seconds(describe("timeout"), timeout),
            _parse_once(options.get("once", False), describe),
            tuple(error_class for error_class, policy in on_error.items() if policy == "fail"),
        )
    except ConfigurationError as error:
        raise HandlerError(str(error)) from error


def can_be_expected(error_class: type[BaseException]) -> bool:
    """Return whether the "fail" policy may apply to an exception."""
    return issubclass(error_class, Exception) and not issubclass(error_class, _NEVER_EXPECTED)


def merge_options(options: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two sets of unparsed options. An override clears the options that it conflicts with."""
    cleared = {name: None for pair in _CONFLICTS if any(map(overrides.get, pair)) for name in pair}
    return {**options, **cleared, **overrides}


def _parse_retry_options(
    options: Mapping[str, Any], describe: Describe, spell: Callable[[str], str] = str
) -> dict[str, Any]:
    """Convert the retry options to `RetryPolicy` fields, ignoring those that are None."""
    changes = {
        name: key.check(describe(spell(name)), options[name])
        for name, key in RETRY_OPTIONS.items()
        if options.get(name) is not None
    }
    for name, other in _CONFLICTS:
        if name in changes and other in changes:
            raise ConfigurationError(
                f"{describe(spell(name))} is {options[name]!r}, and cannot be combined with"
                f" {spell(other)}={options[other]!r}: use {spell('retry_for')} to limit only the"
                f" time, or {spell('max_block')} and {spell('max_attempts')} to limit both time"
                " and attempts"
            )
    changes |= changes.pop("backoff", {})
    if "max_block" in changes:
        changes["max_block_seconds"] = changes["outage_seconds"] = changes.pop("max_block")
    if "max_attempts" in changes:
        changes["outage_seconds"] = None  # An explicit limit also applies to transient errors.
    if "retry_for" in changes:
        changes["max_block_seconds"] = changes["outage_seconds"] = changes.pop("retry_for")
        changes["max_attempts"] = UNLIMITED_ATTEMPTS
    return changes


def _parse_error_policies(
    on_error: object, describe: Describe
) -> dict[type[BaseException], dict[str, Any]]:
    if not isinstance(on_error, Mapping):
        raise invalid_value(describe("on_error"), "a mapping", on_error)
    policies = {}
    for error_class, policy in on_error.items():
        if not (isinstance(error_class, type) and issubclass(error_class, BaseException)):
            raise ConfigurationError(
                f"{describe('on_error')}: {error_class!r} is not an exception class"
            )
        path = f"on_error[{error_class.__name__}]"
        if policy == "fail":
            _validate_expected_error(describe(path), error_class)
        policies[error_class] = _parse_error_policy(path, policy, describe)
    if "max_block_seconds" in policies.get(HandlerTimeout, ()):
        raise ConfigurationError(
            f"{describe('on_error[HandlerTimeout]')} doesn't support max_block or retry_for: use"
            " max_attempts to limit the number of timeouts"
        )
    return policies


def _validate_expected_error(option: str, error_class: type[BaseException]) -> None:
    # Such as Exception and GroupQueueError. An exception group can contain any error.
    is_too_broad = issubclass(UnknownTask, error_class) or error_class is ExceptionGroup
    if is_too_broad or not can_be_expected(error_class):
        raise ConfigurationError(
            f"{option} cannot be 'fail', which would discard unfinished work without an alert: use"
            " 'halt', which stops the group, or list only the specific exceptions that your code"
            " raises on purpose. With 'fail' or 'dead_letter', the group's later steps run"
        )


def _parse_error_policy(path: str, policy: object, describe: Describe) -> dict[str, Any]:
    if policy == "retry":
        return {}
    if policy == "fail":
        return {}  # The usual policy applies if the message can't be declined.
    if policy in EXHAUSTED_POLICIES:
        options = {"max_attempts": 1, "on_exhausted": policy}
        return _parse_retry_options(options, lambda _: describe(path))
    if isinstance(policy, Mapping) and policy.keys() <= _ERROR_OPTIONS:
        return _parse_retry_options(policy, lambda name: describe(f"{path} {name}"))
    names = ", ".join(map(repr, ("retry", "fail", *EXHAUSTED_POLICIES)))
    expected = f"one of {names}, or a mapping of {', '.join(sorted(_ERROR_OPTIONS))}"
    raise invalid_value(describe(path), expected, policy)


def _parse_once(once: object, describe: Describe) -> str:
    if once is False:
        return ""
    if not has_outbox():
        raise ConfigurationError(f"{describe('once')} requires the outbox app: {OUTBOX_HINT}")
    if once is True:
        return DEFAULT_DB_ALIAS
    if isinstance(once, str) and once in connections:
        return once
    aliases = " or ".join(map(repr, connections))
    raise invalid_value(describe("once"), f"True or a database alias ({aliases})", once)
