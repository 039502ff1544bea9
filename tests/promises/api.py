"""Describe the installed package's public API, and compare it with that of a release.

To record a release, run this file in a checkout of it. Only documented names
are recorded. Pass the earlier releases' files to record only what is new:

    PYTHONPATH=. python ../groupqueue/tests/promises/api.py tests/promises/api-*.json > api-new.json
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import json
import os
import pkgutil
import re
import sys
from collections.abc import Iterator
from inspect import Parameter
from pathlib import Path
from typing import Any

import django
from django.core.management import BaseCommand, load_command_class
from django.dispatch import Signal

# Documented names and the types that they return. An empty string selects the module's
# `__all__`, or else all classes and signals that it defines.
PUBLIC = {
    "groupqueue": "",
    "groupqueue.core.actions": "Action",
    "groupqueue.core.audits": "Audit Fault",
    "groupqueue.core.calls": "Settlement Turned",
    "groupqueue.core.codec": "Codec Content JSONCodec",
    "groupqueue.core.delivery": "Delivery",
    "groupqueue.core.halts": "HaltFilter",
    "groupqueue.core.jobs": "BulkJob",
    "groupqueue.core.messages": "Lease Message Outgoing",
    "groupqueue.core.snapshot": "GroupView HeldGroups Snapshot TierView WorkerView",
    "groupqueue.core.views": (
        "Agenda DeadLetter Explanation LetterFilter Letters Peeked Scheduled StoredMessage"
    ),
    "groupqueue.exceptions": "",
    "groupqueue.handlers": "Handler handler",
    "groupqueue.integrations.opentelemetry": "OpenTelemetryMiddleware",
    "groupqueue.integrations.sentry": "SentryMiddleware",
    "groupqueue.integrations.structlog": "StructlogMiddleware",
    "groupqueue.middleware": "Call",
    "groupqueue.queues": "Queue get_queue",
    "groupqueue.signals": "",
    "groupqueue.tasks": "",
    "groupqueue.testing": "",
    "groupqueue.transport.scripts": "exported load",
    "groupqueue.urls": "urlpatterns",
}
# User code never instantiates these classes, so adding required fields is safe.
RESULT_TYPES = ("GroupView", "Snapshot")
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def describe(*, hidden_options: bool = True) -> dict[str, str]:
    """Map each public name to its signature, `= <default>`, or an empty string.

    `hidden_options` selects whether to include the options that `--help` omits.
    """
    from groupqueue.conf import KEYS

    api = {f"GROUPQUEUE {name}": f"= {_literal(key.default)!r}" for name, key in KEYS.items()}
    for path, names in PUBLIC.items():
        api.update(_describe_module(path, names.split()))
    for command in ("group_queues", "run_group_workers"):
        parser = load_command_class("groupqueue", command).create_parser("manage.py", command)
        api.update(_describe_parser(command, parser, hidden=hidden_options))
    return api


def find_breaks(released: dict[str, str], current: dict[str, str]) -> list[str]:
    """Return the API changes that are incompatible with the given release."""
    return [
        f"{name} {old}: now {current.get(name, 'missing')}"
        for name, old in released.items()
        if name not in current or not _is_compatible(old, current[name])
    ]


def find_additions(earlier: dict[str, str], current: dict[str, str]) -> dict[str, str]:
    """Return the API entries that are new or have changed since an earlier release.

    Members of a class that is merely re-exported from another module don't count as new.
    """

    def strip_module(name: str) -> str:
        return re.sub(r"^[a-z_.]+(?=[A-Z]\w*\.)", "", name)

    known = {(strip_module(name), value) for name, value in earlier.items()}
    return {
        name: value for name, value in current.items() if (strip_module(name), value) not in known
    }


def select_documented(api: dict[str, str], inventory: set[str]) -> dict[str, str]:
    """Remove the class members that the API reference omits.

    Args:
        api: The result of `describe()`.
        inventory: The dotted names of the objects in the API reference.
    """
    documented = {tuple(name.split(".")[-2:]) for name in inventory}

    def is_documented(name: str) -> bool:
        if not (match := re.fullmatch(r"([a-z_.]+\.[A-Z]\w*)\.(\w+)", name)):
            return True
        owner, member = pkgutil.resolve_name(match[1]), match[2]
        # Fields that are listed under "Attributes:" have no entry in the inventory.
        return any(
            (base.__name__, member) in documented
            or re.search(rf"^ +{member}: ", base.__doc__ or "", re.MULTILINE)
            for base in filter(_is_ours, owner.__mro__)
        )

    return {name: value for name, value in api.items() if is_documented(name)}


def _read_inventory(file: Path) -> set[str]:
    text = file.read_text()
    names = set(re.findall(r"^(?:####|-) `(\w+\.\w+)`", text, re.MULTILINE))
    for owner, fields in re.findall(r"^class (\w+):\n(.*?)```", text, re.MULTILINE | re.DOTALL):
        names.update(f"{owner}.{field}" for field in re.findall(r"^ +(\w+):", fields, re.MULTILINE))
    return names


def _is_compatible(old: str, new: str) -> bool:
    if not (old.startswith("(") and new.startswith("(")):
        return old in ("", new)
    before, after = (inspect.signature(eval(f"lambda {s[1:-1]}: 0")).parameters for s in (old, new))
    positional = [p.name for p in after.values() if p.kind in POSITIONAL]
    for position, (name, old_param) in enumerate(before.items()):
        if old_param.kind in VARIADIC:
            continue
        # A parameter accepted only through **kwargs counts as missing, as it may be rejected.
        new_param = after.get(name)
        if new_param is None or new_param.kind is Parameter.POSITIONAL_ONLY is not old_param.kind:
            return False
        if old_param.kind in POSITIONAL:
            occupant = positional[position] if position < len(positional) else None
            is_alias = new_param.kind is Parameter.KEYWORD_ONLY and occupant not in (None, *before)
            if occupant != name and not is_alias:
                return False
        if old_param.default not in (Parameter.empty, new_param.default):
            return False
    added = [parameter for name, parameter in after.items() if name not in before]
    return all(p.default is not Parameter.empty or p.kind in VARIADIC for p in added)


def _describe_module(path: str, names: list[str]) -> Iterator[tuple[str, str]]:
    try:
        module = importlib.import_module(path)
    except ModuleNotFoundError:  # Added after the release that is being recorded.
        return
    defined = [
        name
        for name, value in vars(module).items()
        if isinstance(value, Signal) or (inspect.isclass(value) and value.__module__ == path)
        if not name.startswith("_")
    ]
    for name in names or getattr(module, "__all__", defined):
        if not hasattr(module, name):
            continue
        value = getattr(module, name)
        yield f"{path}.{name}", "" if name in RESULT_TYPES else _signature(value)
        # Members inherited from Python or Django vary with their versions.
        for base in filter(_is_ours, getattr(value, "__mro__", ())):
            for member in {*vars(base), *inspect.get_annotations(base)}:
                if not member.startswith("_"):
                    yield f"{path}.{name}.{member}", _signature(getattr(value, member, None))


def _describe_parser(
    path: str, parser: argparse.ArgumentParser, *, hidden: bool
) -> Iterator[tuple[str, str]]:
    django_options = BaseCommand().create_parser("", "")._option_string_actions
    yield path, ""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield from _describe_parser(f"{path} {name}", subparser, hidden=hidden)
            continue
        if action.help == argparse.SUPPRESS and not hidden:
            continue
        for option in {*(action.option_strings or [action.dest])} - {*django_options}:
            yield f"{path} {option}", ""
            for choice in action.choices or ():
                yield f"{path} {option} {choice}", ""


def _signature(value: Any) -> str:
    if not (callable(value) and _is_ours(value)):
        return ""
    try:
        parameters = [p for p in inspect.signature(value).parameters.values() if p.name != "self"]
    except ValueError:  # An exception without a constructor of its own.
        return ""
    plain = [p.replace(annotation=p.empty, default=_literal(p.default)) for p in parameters]
    return str(inspect.Signature(plain))


def _literal(value: object) -> object:
    """Return a default value as is, or Ellipsis if it has no stable representation."""
    if type(value) is tuple:
        return tuple(map(_literal, value))
    is_plain = type(value) in (type(None), bool, int, float, str, bytes)
    return value if is_plain or value is Parameter.empty else ...


def _is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).startswith("groupqueue")


if __name__ == "__main__":
    command = argparse.ArgumentParser()
    command.add_argument("earlier", nargs="*", type=Path)
    command.add_argument("--inventory", type=Path, default=Path("docs/reference/api.md"))
    options = command.parse_args()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    api = select_documented(describe(hidden_options=False), _read_inventory(options.inventory))
    for file in options.earlier:
        api = find_additions(json.loads(file.read_text()), api)
    sys.stdout.write(json.dumps(api, indent=1, sort_keys=True) + "\n")
