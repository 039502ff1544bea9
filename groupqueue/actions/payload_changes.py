"""Apply `KEY=VALUE` assignments to a JSON payload, and list the differences between two."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from django.utils.translation import gettext as _

from groupqueue.exceptions import InvalidArgument

MISSING: Any = object()

_ASSIGNMENT = re.compile(r"((?:\\.|[^\\=])+?)(:?)=(.*)", re.DOTALL)
_KEY_TOKEN = re.compile(r"\\?.", re.DOTALL)
_SPECIAL_CHARACTER = re.compile(r"[\\.=]|:\Z")
_INDEX = re.compile(r"\d{1,9}", re.ASCII)


class Change(NamedTuple):
    """A value that differs between two payloads. One of the sides may be `MISSING`."""

    path: tuple[str, ...]
    old: Any
    new: Any

    @property
    def key(self) -> str:
        """The path in the syntax of an assignment."""
        return _format_key(self.path)


def parse_json(text: str) -> Any:
    """Parse JSON. Raise ValueError for duplicate keys and non-finite numbers too."""
    try:
        return json.loads(
            text, object_pairs_hook=_reject_duplicate_keys, parse_constant=_reject_constant
        )
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def format_json(value: Any, *, indent: int | None = None) -> str:
    """Return a value as JSON, with invisible characters escaped."""
    return _escape(json.dumps(value, indent=indent, ensure_ascii=False))


def assign(payload: Any, assignments: Iterable[str]) -> Any:
    """Return a copy of a payload with the assignments applied in order.

    A key is a dotted path of object keys and list indexes, in which a backslash escapes the next
    character. With `KEY=VALUE`, a string stays a string. With `KEY:=VALUE`, the value is JSON.

    Raises:
        InvalidArgument: If an assignment is malformed or its key can't be set.
    """
    payload = copy.deepcopy(payload)
    for assignment in assignments:
        if not (match := _ASSIGNMENT.fullmatch(assignment)):
            raise InvalidArgument(_("Expected KEY=VALUE, got %r.") % assignment)
        key, text = match[1], match[3]
        container, index, current = _locate(payload, _parse_key(key))
        container[index] = _parse_value(key, text, current, is_json=bool(match[2]))
    return payload


def compare(old: Any, new: Any, path: tuple[str, ...] = ()) -> Iterator[Change]:
    """Yield the values that were added, changed or removed. Lists are compared by index."""
    if type(old) is type(new) and isinstance(old, dict | list):
        old, new = _get_items(old), _get_items(new)
        for key in old | new:
            yield from compare(old.get(key, MISSING), new.get(key, MISSING), (*path, key))
    elif type(old) is not type(new) or old != new:  # In Python, 1 == 1.0 == True.
        yield Change(path, old, new)


def get_removed_keys(changes: Iterable[Change]) -> list[str]:
    """Return the keys that no longer exist after the changes."""
    keys = []
    for change in changes:
        if change.new is MISSING:
            keys.append(change.key)
        elif isinstance(change.old, dict):
            keys += (_format_key((*change.path, key)) for key in change.old)
    return keys


def format_diff(changes: Iterable[Change]) -> str:
    """Return a "-" line for each old value and a "+" line for each new value."""
    lines = [
        f"{sign} {change.key}{': ' if change.path else ''}{format_json(value)}"
        for change in changes
        for sign, value in (("-", change.old), ("+", change.new))
        if value is not MISSING
    ]
    return "\n".join(lines) or _("The payload is unchanged.")


def _locate(payload: Any, path: Sequence[str]) -> tuple[Any, str | int, Any]:
    """Return the container that a path leads to, the last key or index, and its current value."""
    value = payload
    for depth, name in enumerate(path):
        container, params = value, {"key": _format_key(path), "parent": _format_key(path[:depth])}
        params["parent"] = params["parent"] or _("the payload")
        index: str | int = name
        if isinstance(container, dict):
            value = container.get(name, MISSING)
        elif isinstance(container, list):
            if not (_INDEX.fullmatch(name) and int(name) < len(container)):
                text = _("Cannot set %(key)s: %(parent)s is a list of length %(length)d.")
                raise InvalidArgument(text % {**params, "length": len(container)})
            index = int(name)
            value = container[index]
        elif container is MISSING:
            raise InvalidArgument(_("Cannot set %(key)s: %(parent)s does not exist.") % params)
        else:
            text = _("Cannot set %(key)s: %(parent)s is not an object or a list.")
            raise InvalidArgument(text % params)
    return container, index, value


def _parse_value(key: str, text: str, current: Any, *, is_json: bool) -> Any:
    if isinstance(current, str) and not is_json:
        return text
    try:
        return parse_json(text)
    except ValueError as error:
        is_untyped = current is MISSING or current is None
        if is_untyped and not is_json and not text.startswith(("{", "[", '"')):
            return text
        message = _("The value of %(key)s must be JSON, with any strings in quotes: %(error)s.")
        raise InvalidArgument(message % {"key": key, "error": error}) from None


def _parse_key(key: str) -> list[str]:
    path = [""]
    for token in _KEY_TOKEN.findall(key):
        if token == ".":  # noqa: S105 - not a password
            path.append("")
        else:
            path[-1] += token[-1]
    if not all(path):
        raise InvalidArgument(_("The key %r has an empty part.") % key)
    return path


def _format_key(path: Sequence[str]) -> str:
    key = ".".join(_SPECIAL_CHARACTER.sub(r"\\\g<0>", name) or '""' for name in path)
    return _escape(key.replace("\n", "\\n"))


def _get_items(container: dict[str, Any] | list[Any]) -> dict[str, Any]:
    if isinstance(container, dict):
        return container
    return {str(index): item for index, item in enumerate(container)}


def _escape(text: str) -> str:
    return "".join(
        character if character.isprintable() or character == "\n" else json.dumps(character)[1:-1]
        for character in text
    )


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise ValueError(f"duplicate key {key!r}")
        values[key] = value
    return values


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not a finite number")
