"""Suggest a replacement for an option that is misspelled or comes from another task queue."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Collection, Iterable
from typing import Any, NoReturn, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_DELAY_NOTE = "A group's later steps don't wait for a delayed one."
_EXPIRY_NOTE = "It is in seconds, not milliseconds. A group continues without a step that expires."
_ON_ERROR_NOTE = "A task's on_error replaces a pattern's in TASK_OPTIONS, so repeat its entries."

# Options of Celery, RQ, Huey, Dramatiq and groupqueue's other functions: their names, the options
# that can replace them, and advice for a function that has none of those.
_EQUIVALENTS = (
    (
        "max_retries max_retry retries retry retry_kwargs max_attempts",
        "max_attempts",
        "set max_attempts on the handler or task",
    ),
    (
        "default_retry_delay retry_delay retry_backoff retry_backoff_max min_backoff max_backoff",
        "backoff",
        "set backoff on the handler or task",
    ),
    (
        "autoretry_for dont_autoretry_for retry_when",
        "on_error",
        "set on_error on the handler or task",
    ),
    (
        "throws",
        "",
        "set on_error on the handler or task. {SoldOut: 'halt'} stops the group. {SoldOut: 'fail'}"
        f" ends the call without an alert, and lets the group's later steps run. {_ON_ERROR_NOTE}",
    ),
    (
        "time_limit job_timeout timeout",
        "timeout handler_timeout",
        "set timeout on the handler or task",
    ),
    (
        "soft_time_limit",
        "",
        "there is no soft limit, and timeout raises no exception that a task can handle. Use"
        " asyncio.timeout() in async code, or check a deadline between steps",
    ),
    (
        "countdown delay",
        "delay run_after",
        f"use publish(delay=…) or task.using(run_after=…). {_DELAY_NOTE}",
    ),
    (
        "eta run_after",
        "eta run_after",
        f"use publish(eta=…) or task.using(run_after=…). {_DELAY_NOTE}",
    ),
    (
        "expires ttl max_age expires_in",
        "expires_in",
        f"use publish(expires_in=…) or task.using(expires_in=…). {_EXPIRY_NOTE}",
    ),
    ("queue queue_name routing_key", "queue queue_name", ""),
    ("at_front priority", "priority", "use publish(priority=…)"),
    (
        "job_id task_id",
        "",
        "ids are generated, so save result.id, or the id that publish() returns. A dedup_key isn't"
        " an id: it drops later calls with that key, even after the first has finished",
    ),
    ("meta", "headers", ""),
    ("crontab cron_string cron", "cron", "set cron on the handler or task"),
    ("run_every interval every", "every", "set every on the handler or task"),
    ("schedule periodic repeat", "", "set cron or every on the handler or task"),
    ("tz", "timezone", ""),
    ("bind context", "takes_context", "a handler always receives its Delivery"),
    ("name actor_name", "", "a handler is named by its topic, and a task by its dotted path"),
    (
        "depends_on link",
        "",
        "give the steps the same group and on_exhausted='halt', so that a failure stops the later"
        " ones",
    ),
    (
        "rate_limit",
        "rate",
        "give a task the concurrency option, and limit its key's group with `group_queues rate`."
        " The queue's RATE setting limits all of its messages together",
    ),
    ("serializer", "codec", "use the queue's CODEC setting"),
    (
        "base",
        "",
        "share options by reusing the decorator that task(…) returns, wrap the function in another"
        " decorator, and replace hooks with signal receivers",
    ),
    (
        "on_success on_failure",
        "",
        "use a signal, such as Django's task_finished for a task. It is sent for successes and"
        " failures, so check the result's status",
    ),
    ("retry_jitter", "", "retry delays always have jitter"),
    ("acks_late reject_on_worker_lost", "", "messages are always acknowledged after handling"),
    (
        "ignore_result store_results result_ttl",
        "result_retention",
        "only tasks store results; set result_retention on the task",
    ),
)
# These options aren't drop-in replacements.
_NOTES = {
    "max_attempts": "It counts the first attempt too.",
    "backoff": "It takes the initial and maximum delay, in seconds.",
    "on_error": (
        "It maps exception classes to policies; by default, every exception is retried."
        f" {_ON_ERROR_NOTE}"
    ),
    "timeout": "It is in seconds. By default, a timeout is retried, even with max_attempts=1.",
    "result_retention": "It is in seconds, and 0 stores no result.",
    "run_after": f"It takes a datetime. {_DELAY_NOTE}",
    "delay": _DELAY_NOTE,
    "expires_in": _EXPIRY_NOTE,
}


def suggest_option(name: str, known: Collection[str]) -> str:
    """Suggest the known option that replaces or resembles `name`, or return an empty string."""
    by_lower = {option.lower(): option for option in known}
    replacements, _ = _find_equivalent(name.lower(), by_lower)
    matches = [option for option in replacements if option in by_lower]
    if matches := matches or difflib.get_close_matches(name.lower(), by_lower, n=1):
        return f"did you mean {by_lower[matches[0]]!r}? {_NOTES.get(matches[0], '')}".rstrip()
    return ""


def reject_options(caller: str, names: Iterable[str], known: Collection[str]) -> NoReturn:
    """Raise TypeError with advice for each unknown option."""
    lines = []
    for name in names:
        replacements, advice = _find_equivalent(name, known)
        if not advice or any(option in known for option in replacements):
            advice = suggest_option(name, known) or f"valid options are {', '.join(known)}"
        lines.append(f"{caller} has no option {name!r}; {advice}")
    raise TypeError("\n".join(lines))


def reject_keywords(function: Callable[..., Any], names: Iterable[str]) -> NoReturn:
    """Raise TypeError for the keywords that a function collected in `**unknown`."""
    parameters = inspect.signature(function).parameters.values()
    known = [item.name for item in parameters if item.kind is item.KEYWORD_ONLY]
    reject_options(f"{function.__name__}()", names, known)


def hide_unknown(function: F) -> F:
    """Remove the final `**unknown` parameter from a function's reported signature.

    The parameter only exists for `reject_keywords`. Unlike a wrapper, it adds no call.
    """
    signature = inspect.signature(function)
    *parameters, _unknown = signature.parameters.values()
    function.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return function


def _find_equivalent(name: str, known: Collection[str]) -> tuple[list[str], str]:
    """Return the replacements and advice for an option from elsewhere, which may be misspelled."""
    entries = {option: entry for entry in _EQUIVALENTS for option in entry[0].split()}
    for match in difflib.get_close_matches(name, [*known, *entries], n=1, cutoff=0.8):
        if match not in known:
            _, replacements, advice = entries[match]
            return replacements.split(), advice
    return [], ""
