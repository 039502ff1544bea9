"""Log a warning about calls of `enqueue()` that succeed but are probably mistakes."""

from __future__ import annotations

import functools
import logging
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from groupqueue import conf
from groupqueue.common.signatures import get_signature
from groupqueue.core.handler_source_locations import get_dotted_path
from groupqueue.publishing import transactions
from groupqueue.tasks.compat import Task

log = logging.getLogger("groupqueue")

_FRAMEWORKS = ("groupqueue", "django", "django_tasks", "asgiref", "contextlib")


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
