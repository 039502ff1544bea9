"""The system check for TASK_OPTIONS."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.core import checks

from groupqueue import conf
from groupqueue.checks import TAG
from groupqueue.core.validators import reject_unknown_keys
from groupqueue.exceptions import ConfigurationError, UnknownTask
from groupqueue.tasks.compat import InvalidTask
from groupqueue.tasks.decorators import validate_templates
from groupqueue.tasks.loading import load_task
from groupqueue.tasks.options import OPTIONS, validate_options


@checks.register(TAG)
def check_task_options(**_kwargs: Any) -> list[checks.CheckMessage]:
    """Check for invalid entries in TASK_OPTIONS (E008) and paths that are not tasks (W012)."""
    messages: list[checks.CheckMessage] = []
    for alias in conf.task_backends(include_subclasses=True):
        try:
            entries = conf.task_options(alias).task_options
        except ConfigurationError:
            continue  # Reported by check_tasks.
        for pattern, options in entries.items():
            where = f"TASKS[{alias!r}]['OPTIONS']['TASK_OPTIONS'][{pattern!r}]"
            try:
                _validate_entry(where, pattern, options)
            except (ConfigurationError, InvalidTask) as error:
                messages.append(checks.Error(str(error), id=f"{TAG}.E008"))
            except UnknownTask as error:
                hint = "Use a task's dotted path, or a pattern such as 'shop.*'."
                messages.append(checks.Warning(f"{where}: {error}", hint=hint, id=f"{TAG}.W012"))
    return messages


def _validate_entry(where: str, pattern: str, options: Mapping[str, Any]) -> None:
    reject_unknown_keys(where, options, OPTIONS)
    validate_options(where, options)
    validate_templates(options)
    if set("*?[").isdisjoint(pattern):
        try:
            validate_templates(options, load_task(pattern))
        except UnknownTask as error:
            if isinstance(error.__cause__, InvalidTask):  # The import applied this entry.
                raise error.__cause__ from None
            raise
