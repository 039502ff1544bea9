"""Log a warning about calls of `enqueue()` that succeed but are probably mistakes."""

from __future__ import annotations

import datetime
import functools
import logging
import re
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any, NamedTuple

from django.core import checks
from django.core.signals import request_started, setting_changed
from django.dispatch import receiver
from django.utils import timezone

from groupqueue import conf
from groupqueue.checks import TAG
from groupqueue.common.signatures import get_cached_signature, get_signature
from groupqueue.core.delivery import current_delivery
from groupqueue.core.handler_source_locations import get_dotted_path
from groupqueue.handlers.argument_types import Arguments
from groupqueue.publishing import transactions
from groupqueue.registry import tasks as task_registry
from groupqueue.tasks.compat import Task
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import (
    RULE_OPTIONS,
    FixedName,
    Rule,
    apply_rule,
    get_template_values,
)
from groupqueue.tasks.name_templates import find_none_field, get_shape
from groupqueue.tasks.options import get_declared_options, get_options, lets_group_continue

log = logging.getLogger("groupqueue")

_FRAMEWORKS = ("groupqueue", "django", "django_tasks", "asgiref", "contextlib")
_FIELD = re.compile(r"\{([^\W\d]\w*)(?:[.\[!:][^{}]*)?\}")
_NONE = re.compile(r"(?<![A-Za-z0-9])None(?![A-Za-z0-9])")
_SHARED_NAME_EFFECTS = {
    "group": "All such calls share one group, so a failure blocks the others",
    "dedup_key": "All such calls share one key, so only the first of them runs",
}

MAX_GROUPS = 1000
MAX_PASSABLE_CALLS = 100


class _Frame(NamedTuple):
    module: str
    function: str
    filename: str
    line: int


class _PassableCall(NamedTuple):
    """A call that later steps may not wait for."""

    path: str
    run_after: datetime.datetime | None
    can_expire: bool


_logged: set[tuple[str, ...]] = set()
"""The causes that have been logged. They never include a call's arguments or names."""
_first_calls: dict[str, tuple[str, str]] = {}
"""The queue and the task of this process's first call, by group."""
_passable_calls: ContextVar[Mapping[str, _PassableCall]] = ContextVar(
    "groupqueue_passable_calls", default=MappingProxyType({})
)
"""By group, for the current request or task. Another request's call isn't the next step."""


def warn_about_signature(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Warn if the arguments don't fit the function. Newer workers may still accept them."""
    positional_count = len(args)
    if task.takes_context:
        positional_count += 1
    _check_signature(task.func, positional_count, tuple(kwargs))


def warn_if_in_commit_hook(task: Task[..., Any]) -> None:
    """Warn if `on_commit()` has moved the enqueuing out of the transaction that it belongs to."""
    stack = [
        _Frame(
            module=frame.f_globals.get("__name__", ""),
            function=frame.f_code.co_name,
            filename=frame.f_code.co_filename,
            line=line,
        )
        for frame, line in traceback.walk_stack(None)
    ]
    is_in_hook = any(frame.function == "run_and_clear_commit_hooks" for frame in stack)
    # groupqueue's own hooks call signal receivers, which cannot run any earlier.
    is_own_hook = any(frame.module == transactions.__name__ for frame in stack)
    # Without the outbox, enqueuing inside the transaction would be no safer.
    if is_in_hook and not is_own_hook and conf.get_config(task.queue_name).outbox:
        _log_commit_hook(task.module_path, _find_call_site(stack))


def warn_about_literals(task: Task[..., Any], options: Mapping[str, Any]) -> None:
    """Warn if `using()` was given a template, which it doesn't fill in."""
    for option in RULE_OPTIONS:
        rule = options.get(option)
        if isinstance(rule, FixedName) and "{" in rule.name and _is_template(task, option, rule):
            _log_once(
                "Task %s was enqueued with a template in using(%s=…), which takes its text"
                " literally. All such calls get the same name, which isn't that of their other"
                " steps. Pass an f-string or a function",
                task.module_path,
                option,
                extra={"action": "task_name_is_literal"},
            )


def warn_about_none(
    task: Task[..., Any], option: str, name: str, rule: Rule, arguments: Arguments
) -> None:
    """Warn if a missing value has become the word None in a call's group or dedup key."""
    if isinstance(rule, str):
        values = get_template_values(task, *arguments.restore())
        has_none = find_none_field(rule, values) is not None
    else:  # The project has built the name. The word may also come from a string argument.
        has_none = bool(_NONE.search(name)) and not _mentions_none(
            [arguments.args, arguments.kwargs]
        )
    if has_none:
        _log_once(
            "Task %s was enqueued with None in its %s. %s. Save the object first, or set the option"
            " to a function that returns None if the value is missing",
            task.module_path,
            option,
            _SHARED_NAME_EFFECTS[option],
            extra={"action": "task_name_has_none"},
        )


def warn_about_order(
    task: Task[..., Any], path: str, group: str, options: Mapping[str, Any]
) -> None:
    """Warn if a call in a named group may not run in the order that the code suggests."""
    queue = task.queue_name
    first_queue, first_path = _first_calls.get(group) or _record_first_call(group, queue, path)
    # Groups that are only a number may stand for rows of different tables.
    if first_queue != queue and not group.isdigit() and not _is_silenced("W021"):
        _log_once(
            "Task %s was enqueued on queue %r, in a group that %s uses on queue %r. They don't wait"
            " for each other, even if one fails. Use one queue for all the steps of a group",
            path,
            queue,
            first_path,
            first_queue,
            extra={"action": "task_queues_differ"},
        )

    run_after = task.run_after if task.run_after and _is_future(task.run_after) else None
    running = current_delivery.get()
    if running and running.group == group and running.queue == queue and not run_after:
        _log_once(
            "Task %s was enqueued by %s in the same group. It joins the back, so steps that are"
            " already waiting run first, and without once=True each attempt enqueues it again. Run"
            " it in place with call(), or enqueue all the steps together",
            path,
            running.name,
            extra={"action": "task_joins_own_group"},
        )

    earlier = _passable_calls.get().get(group)
    if earlier and earlier.path != path:
        _warn_if_passed(earlier, path, run_after)
    can_expire = "expires_in" in options and not lets_group_continue(queue, options)
    if run_after or can_expire:
        _record_passable_call(group, _PassableCall(path, run_after, can_expire))


def warn_about_shared_key(task: Task[..., Any], *, is_other_task: bool) -> None:
    """Warn that a call was dropped as a duplicate of another task's or another group's call."""
    if not (is_other_task and _is_silenced("W022")):
        owner = "task" if is_other_task else "group"
        _log_once(
            "A call of task %s was dropped because another %s has used its dedup_key. Later steps"
            " run without it. Include the %s's name in the key",
            task.module_path,
            owner,
            owner,
            extra={"action": "task_key_shared"},
        )


def warn_if_group_changed(path: str, payload: Any, published_ms: float) -> None:
    """Warn if a call from before this process started would now get another group."""
    if task_registry.is_declared_after(path, published_ms) and _has_outdated_group(payload):
        _log_once(
            "An earlier call of task %s is not in the group that the task now declares, so new"
            " steps don't wait for it. If a deploy has changed the group, keep the old name"
            " until such calls have finished",
            path,
            extra={"action": "task_group_changed"},
        )


def _has_outdated_group(payload: Any) -> bool:
    try:
        if payload.get("keeps_group"):
            return False
        task = load_task(payload["task"])
        rule = get_options(task, conf.get_backend_alias(payload)).get("group")
        if not isinstance(rule, str):  # A function may depend on the request, or query a database.
            return False
        group = apply_rule(rule, task, *Arguments.from_payload(payload).restore())
        return bool(group != payload["using"].get("group"))
    except Exception:  # A call that doesn't fit its task reports that when it runs.
        return False


def _is_template(task: Task[..., Any], option: str, rule: FixedName) -> bool:
    """Tell a template from other text with braces, such as JSON."""
    fields = set(_FIELD.findall(rule.name))
    if not fields.isdisjoint(get_cached_signature(task.func).parameters):
        return True
    declared = get_declared_options(task).get(option)
    return (
        bool(fields)
        and isinstance(declared, str)
        and get_shape(declared) == _FIELD.sub("{}", rule.name)
    )


def _mentions_none(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_mentions_none, value.values()))
    if isinstance(value, list):
        return any(map(_mentions_none, value))
    return isinstance(value, str) and "None" in value


def _record_first_call(group: str, queue: str, path: str) -> tuple[str, str]:
    # Replace the newest entry. Evicting the oldest would miss two long loops over the same groups.
    if len(_first_calls) >= MAX_GROUPS:
        _first_calls.popitem()
    return _first_calls.setdefault(group, (queue, path))


def _record_passable_call(group: str, call: _PassableCall) -> None:
    calls = dict(_passable_calls.get())  # Copies of this context share the old mapping.
    if not calls:  # Connect late, so that other projects' requests don't pay for a receiver.
        request_started.connect(_forget_passable_calls)
    elif len(calls) >= MAX_PASSABLE_CALLS:
        calls.popitem()
    calls[group] = call
    _passable_calls.set(calls)


def _forget_passable_calls(**_: object) -> None:
    _passable_calls.set({})


def _warn_if_passed(earlier: _PassableCall, path: str, run_after: datetime.datetime | None) -> None:
    if (
        earlier.run_after
        and earlier.run_after.timestamp() > (run_after or timezone.now()).timestamp()
    ):
        _log_once(
            "Task %s has run_after, so %s, which was enqueued after it in the same group, runs"
            " first. To make the group wait, raise Snooze in the task instead. If that order is"
            " right, enqueue the delayed task last",
            earlier.path,
            path,
            extra={"action": "task_may_be_passed"},
        )
    elif earlier.can_expire and not _is_silenced("W023"):
        _log_once(
            "Task %s has expires_in. If it expires, even after failed attempts, %s runs without it."
            " For a deadline that halts the group, use retry_for instead",
            earlier.path,
            path,
            extra={"action": "task_may_be_passed"},
        )


def _is_future(moment: datetime.datetime) -> bool:
    return moment.timestamp() > timezone.now().timestamp()  # Without USE_TZ, either can be naive.


def _is_silenced(check: str) -> bool:
    return checks.Warning("", id=f"{TAG}.{check}").is_silenced()


def _log_once(message: str, path: str, *details: str, extra: dict[str, str]) -> None:
    cause = (message, path, *details)
    if cause not in _logged:
        _logged.add(cause)
        log.warning(message, path, *details, extra=extra | {"topic": path})


@receiver(setting_changed)
def _reset(**_: object) -> None:
    _logged.clear()
    _first_calls.clear()
    _forget_passable_calls()


def _find_call_site(stack: Sequence[_Frame]) -> str:
    """Return the location of the innermost frame that belongs to the project."""
    for frame in stack:
        package = frame.module.partition(".")[0]
        if package not in _FRAMEWORKS:
            return f"{frame.filename}:{frame.line}"
    return "an unknown location"


@functools.lru_cache(maxsize=4096)
def _check_signature(
    function: Callable[..., Any], positional_count: int, keywords: tuple[str, ...]
) -> None:
    """Warn if a call of this shape doesn't fit. The cache makes it check each shape only once."""
    args = [None] * positional_count
    kwargs = dict.fromkeys(keywords)
    signature = get_signature(function, follow_wrapped=False)
    try:
        # For a misspelt keyword, bind() alone would report the parameter that is left missing.
        signature.bind_partial(*args, **kwargs)
        signature.bind(*args, **kwargs)
        parameters = signature.parameters.values()
        if all(item.kind in (item.VAR_POSITIONAL, item.VAR_KEYWORD) for item in parameters):
            # A decorator's wrapper accepts anything, so check the function that it wraps. Allow
            # missing arguments, which the decorator may supply.
            signature = get_signature(function)
            signature.bind_partial(*args, **kwargs)
    except TypeError as error:
        log.warning(
            "Task %s(%s) was enqueued with arguments that it doesn't accept: %s",
            get_dotted_path(function),
            ", ".join(signature.parameters),
            str(error),
            extra={"action": "task_arguments_mismatch"},
        )


@functools.cache
def _log_commit_hook(path: str, site: str) -> None:
    """Log the warning. The cache limits it to once for each task and call site.

    With `on_commit(partial(task.enqueue))`, the call site is where the transaction ends.
    """
    log.warning(
        "Task %s was enqueued by an on_commit() callback at %s, so a crash right after the commit"
        " would lose it. Call enqueue() directly in the transaction: it waits for the commit",
        path,
        site,
        extra={"action": "task_enqueued_after_commit"},
    )
