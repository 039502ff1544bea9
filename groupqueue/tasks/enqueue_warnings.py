"""Log a warning about calls of `enqueue()` that succeed but are probably mistakes."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import re
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from types import FunctionType
from typing import Any, NamedTuple

from groupqueue import conf
from groupqueue.common.signatures import get_cached_signature, get_signature
from groupqueue.core.handler_source_locations import get_dotted_path
from groupqueue.handlers.argument_types import Arguments
from groupqueue.publishing import transactions
from groupqueue.registry.step_warnings import has_formatted_none, log_none, log_once
from groupqueue.tasks.compat import Task
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import (
    DECORATOR_REMEDY,
    RULE_OPTIONS,
    FixedName,
    Rule,
    apply_rule,
    get_template_values,
)
from groupqueue.tasks.name_templates import (
    find_none_field,
    get_empty_name,
    get_parameter_names,
    get_shape,
)
from groupqueue.tasks.options import get_declared_options, get_options

log = logging.getLogger("groupqueue")

_FRAMEWORKS = ("groupqueue", "django", "django_tasks", "asgiref", "contextlib")
_POSITIONAL_KINDS = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_FIELD = re.compile(r"\{([^\W\d]\w*)(?:[.\[!:][^{}]*)?\}")


class _Frame(NamedTuple):
    module: str
    function: str
    filename: str
    line: int


def warn_about_signature(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Warn if the arguments don't fit the function. Newer workers may still accept them."""
    positional_count = len(args)
    if task.takes_context:
        positional_count += 1
    _check_signature(task.func, positional_count, tuple(kwargs))


def warn_about_wrappers(
    task: Task[..., Any], options: Mapping[str, Any], args: Sequence[Any]
) -> None:
    """Warn if a decorator may make a template read the wrong positional argument."""
    for option in RULE_OPTIONS:
        rule = options.get(option)
        if isinstance(rule, str) and _reads_shifted_argument(
            rule, task.func, len(args), takes_context=task.takes_context
        ):
            log_once(
                "Task %s has a decorator whose wrapper takes other positional parameters than the"
                " function, so the template for its group or key may read the wrong argument."
                f" {DECORATOR_REMEDY}. A wrapper that only converts an argument just needs the same"
                " parameter name as the function",
                task.module_path,
                extra={"action": "task_arguments_shifted"},
            )


def warn_if_in_commit_hook(task: Task[..., Any]) -> None:
    """Warn if `on_commit()` has moved the enqueuing out of the transaction that it belongs to."""
    stack = [
        _Frame(
            module=frame.f_globals.get("__name__", ""),
            function=frame.f_code.co_name,
            filename=frame.f_code.co_filename,
            line=line,
        )
        for frame, line in traceback.walk_stack(sys._getframe())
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
            log_once(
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
    """Warn if a call's group or dedup key was built from None, or only from empty strings."""
    if isinstance(rule, str) and name == get_empty_name(rule):
        is_missing = True
    elif "None" not in name:
        is_missing = False
    elif isinstance(rule, str):
        values = get_template_values(task, *arguments.restore())
        is_missing = find_none_field(rule, values) is not None
    else:  # The project has built the name. The word may also come from a string argument.
        is_missing = has_formatted_none(name, [arguments.args, arguments.kwargs])
    if is_missing:
        log_none(task.module_path, option)


def warn_if_group_changed(path: str, payload: Any) -> None:
    """Warn if this process would give a stored call another group."""
    if _has_outdated_group(payload):
        log_once(
            "A call of task %s is not in the group that the task declares in this process, so steps"
            " in that group don't wait for it. If a deploy has changed the group, keep the old"
            " name until its calls have finished",
            path,
            extra={"action": "task_group_changed"},
        )


def _has_outdated_group(payload: Any) -> bool:
    try:
        if payload.get("keeps_group") or payload.get("overrides_group"):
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


@functools.lru_cache(maxsize=1024)
def _reads_shifted_argument(
    template: str, function: Callable[..., Any], count: int, *, takes_context: bool
) -> bool:
    """Return whether a template may misread a call that has `count` positional arguments."""
    names = get_parameter_names(template)
    wrappers: list[Any] = []
    with contextlib.suppress(TypeError, ValueError):  # A wrapped builtin may have no signature.
        inspect.unwrap(function, stop=wrappers.append)
        for wrapper in filter(inspect.isfunction, wrappers):
            if names & _find_shifted_names(wrapper, count, takes_context=takes_context):
                return True
    return False


def _find_shifted_names(wrapper: FunctionType, count: int, *, takes_context: bool) -> set[str]:
    """Return the names of a call's positional arguments that one wrapper may have moved."""
    start = 1 if takes_context else 0  # A wrapper can give the context any name.
    code = wrapper.__code__  # Its signature is that of the function that it wraps.
    outer = list(code.co_varnames[start : code.co_argcount])
    parameters = get_signature(wrapper).parameters.values()
    inner = [item.name for item in parameters if item.kind in _POSITIONAL_KINDS][start:]
    rest = [item.name for item in parameters if item.kind is item.VAR_POSITIONAL]

    # A name that both functions have shows where its argument goes.
    shared = set(outer) & set(inner)
    shifted = {name for name in shared if outer.index(name) != inner.index(name)}
    if code.co_flags & inspect.CO_VARARGS:
        may_shift_others = outer != inner[: len(outer)]
    else:
        may_shift_others = len(outer) != len(inner)
    if may_shift_others:
        shifted |= {*inner, *rest} - shared
    passed_by_position = {*outer[:count], *(inner + rest)[:count]}
    return shifted & passed_by_position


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
        " would lose it. If the transaction is on the task backend's DATABASE, call enqueue()"
        " directly in it, which waits for the commit. Take the group's earlier steps out of"
        " on_commit() too, including publish(), or they will run after this one. On another"
        " database, keep the callback, or the task will run even after a rollback",
        path,
        site,
        extra={"action": "task_enqueued_after_commit"},
    )
