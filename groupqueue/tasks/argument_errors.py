"""Say which value in a task's argument can't be stored, and what to pass instead."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MappingView
from dataclasses import is_dataclass
from decimal import Decimal

from groupqueue.core.codec import get_base_class_names
from groupqueue.handlers.argument_types import get_type_name, is_list, to_strings
from groupqueue.tasks.compat import normalize_json

CONVERSION_ERRORS = (TypeError, ValueError, RecursionError)
"""What `normalize_json` raises. It recurses endlessly into the characters of a `UserString`."""

# Classes are matched by package and name, to avoid importing them. The most specific base is used.
_HINTS = {
    ("builtins", "bytes"): "pass bytes that aren't UTF-8 as base64 text",
    ("builtins", "frozenset"): "pass a list instead of a set",
    ("builtins", "set"): "pass a list instead of a set",
    ("collections", "UserString"): "pass str() of it",
    ("django", "File"): "save the file, and pass its name",
    ("django", "Model"): "pass its primary key",
    ("django", "Promise"): "pass str() of a lazy string",
    ("django", "QuerySet"): "pass a list of its primary keys",
    ("django", "Task"): "pass its .module_path",
    ("django", "TaskContext"): "pass its .task_result.id",
    ("django", "TaskResult"): "pass its .id",
    ("django_tasks", "Task"): "pass its .module_path",
    ("django_tasks", "TaskContext"): "pass its .task_result.id",
    ("django_tasks", "TaskResult"): "pass its .id",
    ("enum", "Enum"): "pass its .value",
    ("msgspec", "Struct"): "pass msgspec.to_builtins() of it",
    ("numpy", "datetime64"): 'pass its .astype("datetime64[us]").item()',
    ("numpy", "generic"): "pass its .item()",
    ("numpy", "ndarray"): "pass its .tolist()",
    ("numpy", "timedelta64"): 'pass its .astype("timedelta64[us]").item()',
    ("pandas", "DataFrame"): 'pass its .to_dict("records")',
    ("pandas", "NAType"): "pass None for a missing value",
    ("pandas", "NaTType"): "pass None for a missing value",
    ("pandas", "Series"): "pass its .tolist()",
    ("pandas", "Timedelta"): 'drop its nanoseconds with .floor("us")',
    ("pandas", "Timestamp"): 'drop its nanoseconds with .floor("us")',
    ("pathlib", "PurePath"): "pass str() of the path",
    ("pydantic", "BaseModel"): 'pass its .model_dump(mode="json")',
}
_DECORATOR_HINT = (
    "to pass a UUID, Decimal, datetime, date, time or timedelta, declare the task with"
    " groupqueue.tasks.task and one of groupqueue's backends"
)
_FILE_HINT = "pass its contents as text or base64, or save it and pass the file's name"
_DEFAULT_HINT = "convert it to a string, number, list or dict"


def describe_rejection(value: object, *, allows_types: bool) -> str:
    """Name the class of an argument's first unsupported value, and give a hint for it."""
    return next(_find_problems(value, allows_types=allows_types), _DEFAULT_HINT)


def _find_problems(value: object, *, allows_types: bool) -> Iterator[str]:
    # Only class names are shown: a value may be confidential, and its repr() may run a query.
    if isinstance(value, Mapping):
        for key, item in value.items():
            if is_list(key) or not _can_store(key, allows_types=False):
                yield f"a dict's key must be a string or a number, got {_get_class_name(key)}"
            yield from _find_problems(item, allows_types=allows_types)
    elif is_list(value):
        for item in value:
            yield from _find_problems(item, allows_types=allows_types)
    elif not _can_store(value, allows_types=allows_types):
        yield f"got {_get_class_name(value)}; {_get_hint(value)}"


def _can_store(value: object, *, allows_types: bool) -> bool:
    try:
        normalize_json(to_strings(value) if allows_types else value)
    except CONVERSION_ERRORS:
        return False
    return True


def _get_class_name(value: object) -> str:
    value_class = value.__class__  # Unlike type(), this sees through `request.user`.
    return f"{value_class.__module__}.{value_class.__name__}".removeprefix("builtins.")


def _get_hint(value: object) -> str:
    if _can_store(value, allows_types=True):
        return _DECORATOR_HINT
    for module, name in get_base_class_names(value):
        package = module.partition(".")[0]
        if hint := _HINTS.get((package, name)):
            return hint
    if isinstance(value, Decimal) and not value.is_finite():
        return "pass None or a string instead of NaN or infinity"
    if type_name := get_type_name(value):
        return f"it wouldn't arrive equal, so convert it to a plain {type_name}"
    return _get_hint_for_protocol(value)


def _get_hint_for_protocol(value: object) -> str:
    if is_dataclass(value):
        return "pass dataclasses.asdict() of it"
    if hasattr(value, "read"):  # Files share no base class, and many are iterators too.
        return _FILE_HINT
    return "pass list() of it" if isinstance(value, Iterator | MappingView) else _DEFAULT_HINT
