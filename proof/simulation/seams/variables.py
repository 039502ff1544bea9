"""Give each simulated process and thread its own copy of the product's module-level state."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

from django.db import connections

from proof.simulation.scheduler import Actor, Process
from proof.simulation.seams.replacing import Global, list_globals

# Their lowercase containers and their caches start empty in each process. The other modules hold
# declarations, which are the same in every process.
STATEFUL_MODULES = (
    "groupqueue.common.service_threads",
    "groupqueue.database.",
    "groupqueue.outbox.",
    "groupqueue.queues.",
    "groupqueue.worker.known_tasks",
)
STATEFUL_NAMES = {
    ("groupqueue.conf", "_configs"),
    ("groupqueue.tasks.backends", "_preparers"),
    ("groupqueue.transport.connections", "_health"),
    ("groupqueue.transport.connections", "_transports"),
}
_CONTAINERS = (dict, set, weakref.WeakValueDictionary)


class _Variable(NamedTuple):
    create: Callable[[], Any]
    names: list[tuple[dict[str, Any], str]]
    """The namespaces that refer to it, and its name in each."""


class Variables:
    """Rebinds the product's names whenever another actor gets a turn."""

    def __init__(self) -> None:
        entries = list(list_globals())
        self._per_process = _collect(entries, _is_process_state)
        self._per_thread = _collect(entries, lambda entry: isinstance(entry.value, threading.local))
        self._per_thread.append(_Variable(SimpleNamespace, [(vars(connections), "_connections")]))
        self._process: Process | None = None
        missing = STATEFUL_NAMES - {(entry.module, entry.name) for entry in entries}
        assert not missing, f"the product no longer has {missing}"

    def switch_to(self, actor: Actor) -> None:
        """Make the product use an actor's variables."""
        _bind(self._per_thread, actor.variables)
        if actor.process is not self._process:
            self._process = actor.process
            _bind(self._per_process, actor.process.variables)


def _bind(variables: list[_Variable], values: list[Any]) -> None:
    if not values:
        values += [variable.create() for variable in variables]
    for variable, value in zip(variables, values, strict=True):
        for namespace, name in variable.names:
            namespace[name] = value


def _is_process_state(entry: Global) -> bool:
    if (entry.module, entry.name) in STATEFUL_NAMES:
        return True
    if not entry.module.startswith(STATEFUL_MODULES) or entry.name.startswith("__"):
        return False
    if _is_cache(entry.value):
        return bool(entry.value.__module__.startswith("groupqueue.outbox."))
    return type(entry.value) in _CONTAINERS and entry.name.islower()


def _is_cache(value: Any) -> bool:
    return type(value) is type(functools.cache(_is_cache))


def _collect(entries: list[Global], is_variable: Callable[[Global], bool]) -> list[_Variable]:
    variables = []
    for value in {id(entry.value): entry.value for entry in entries if is_variable(entry)}.values():
        names = [(entry.namespace, entry.name) for entry in entries if entry.value is value]
        if _is_cache(value):
            variables.append(
                _Variable(functools.partial(functools.cache, value.__wrapped__), names)
            )
        else:
            variables.append(_Variable(type(value), names))
    return variables
