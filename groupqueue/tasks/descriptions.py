"""Describe a task's declaration for the admin."""

from __future__ import annotations

from groupqueue.common.durations import to_seconds
from groupqueue.common.signatures import get_cached_signature
from groupqueue.core.generated_groups import CONCURRENCY_PREFIX, generate_group
from groupqueue.exceptions import UnknownTask
from groupqueue.handlers.task_descriptions import TaskDescription
from groupqueue.tasks.coalescing import get_window_ms
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.name_rules import FixedName, Rule
from groupqueue.tasks.options import get_options


def describe_task(path: str) -> TaskDescription | None:
    """Return a task's parameters and options, or None if it can't be imported."""
    try:
        task = load_task(path)
    except UnknownTask:
        return None
    options = get_options(task, task.backend)
    signature = get_cached_signature(task.func)
    if task.takes_context:
        _context, *parameters = signature.parameters.values()
        signature = signature.replace(parameters=parameters)
    key = options.get("concurrency_key", path)
    has_one_limit = "concurrency" in options and isinstance(key, str) and "{" not in key
    timeout = options.get("timeout")
    return TaskDescription(
        signature=signature,
        group=_describe_rule(options.get("group", "")),
        concurrency=options.get("concurrency"),
        concurrency_key=_describe_rule(options.get("concurrency_key", "")),
        limited_group=generate_group(CONCURRENCY_PREFIX, key) if has_one_limit else "",
        coalesce=bool(options.get("coalesce")),
        window_seconds=get_window_ms(options) / 1000,
        timeout_seconds=None if timeout is None else to_seconds(timeout),
    )


def _describe_rule(rule: Rule) -> str:
    if isinstance(rule, FixedName):
        return rule.name
    if callable(rule):
        name = getattr(rule, "__name__", "")  # A lambda or a partial has no name to look up.
        return f"{name}(…)" if name.isidentifier() else "(set by a function)"
    return rule
