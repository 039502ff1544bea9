"""Log a warning about calls of `enqueue()` that succeed but are probably mistakes."""

from __future__ import annotations

import functools
import logging
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from groupqueue import conf
from groupqueue.common.signatures import get_signature
from groupqueue.core.handler_source_locations import get_dotted_path
from groupqueue.publishing import transactions
from groupqueue.tasks.compat import Task

log = logging.getLogger("groupqueue")

_FRAMEWORKS = ("groupqueue", "django", "django_tasks", "asgiref", "contextlib")


def warn_about_signature(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Warn if the arguments don't fit the function. Newer workers may still accept them."""
    _check_signature(task.func, task.takes_context + len(args), *kwargs)


def warn_if_in_commit_hook(task: Task[..., Any]) -> None:
    """Warn if `on_commit()` has moved the enqueuing out of the transaction that it belongs to."""
    frames = [
        (frame.f_globals.get("__name__", ""), frame.f_code, line)
        for frame, line in traceback.walk_stack(None)
    ]
    is_in_hook = any(code.co_name == "run_and_clear_commit_hooks" for _, code, _ in frames)
    # groupqueue's own hooks call signal receivers, which cannot run any earlier.
    is_own_hook = any(module == transactions.__name__ for module, _, _ in frames)
    if is_in_hook and not is_own_hook and conf.get_config(task.queue_name).outbox:
        sites = (
            f"{code.co_filename}:{line}"
            for module, code, line in frames
            if module.partition(".")[0] not in _FRAMEWORKS
        )
        _log_commit_hook(task.module_path, next(sites, "an unknown location"))


@functools.lru_cache(maxsize=4096)
def _check_signature(function: Callable[..., Any], count: int, *names: str) -> None:
    args, kwargs = [None] * count, dict.fromkeys(names)
    signature = get_signature(function, follow_wrapped=False)
    try:
        signature.bind_partial(*args, **kwargs)  # Reports a misspelt name, not the missing one.
        signature.bind(*args, **kwargs)
        parameters = signature.parameters.values()
        if all(item.kind in (item.VAR_POSITIONAL, item.VAR_KEYWORD) for item in parameters):
            signature = get_signature(function)  # A decorator may supply further arguments.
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
    log.warning(
        "Task %s was enqueued by an on_commit() callback at %s, so a crash right after the commit"
        " would lose it. Call enqueue() directly in the transaction: it waits for the commit",
        path,
        site,
        extra={"action": "task_enqueued_after_commit"},
    )
