"""Track which tasks other workers have, to decide what happens to a task that this one lacks."""

from __future__ import annotations

import sys
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from groupqueue.common.signatures import get_signature
from groupqueue.core.delivery import Delivery
from groupqueue.core.identifiers import derive_id, get_timestamp_ms
from groupqueue.handlers.registry import get_unimported_modules

OBSERVATION_SECONDS = 20.0
"""How long the other workers have to report a task before it counts as deleted."""
_INCOMPLETE = "*"
"""Reported by a worker that may have more tasks in a module that it couldn't import."""


class _Others(NamedTuple):
    tasks: frozenset[str] = frozenset()
    read_at: float = float("-inf")
    observed_since: float = 0.0


_own: dict[str, tuple[str, str, str]] = {}
"""The module, the digest and the queue of each task, by path."""
_others: dict[str, _Others] = {}


def record(path: str, function: Callable[..., Any], queue: str) -> None:
    """Record that this process has a task."""
    parameters = " ".join(get_signature(function).parameters)
    _own[path] = function.__module__, _digest(path) + _digest(parameters), queue


def is_declared(path: str) -> bool:
    """Return whether this process has declared a task, even if its path doesn't lead to it."""
    return path in _own


def get_paths(queue: str) -> list[str]:
    """Return the paths of this process's tasks that use a queue by default."""
    tasks = list(_own.items())
    return [path for path, (module, _, name) in tasks if name == queue and module in sys.modules]


def count() -> int:
    """Return how many tasks this process has."""
    return sum(module in sys.modules for module, *_ in list(_own.values()))


def encode_own() -> str:
    """Return this process's list of tasks, for a heartbeat."""
    digests = _get_own_digests()
    if get_unimported_modules():
        digests.add(_INCOMPLETE)
    return " ".join(sorted(digests))


def record_others(queue: str, lists: Sequence[str]) -> None:
    """Record the lists of the queue's other workers, from the reply to a heartbeat."""
    tasks = frozenset(" ".join(lists).split()) - _get_own_digests()
    if get_unimported_modules():  # The reply leaves out the lists that equal this process's.
        tasks |= {_INCOMPLETE}
    now = time.monotonic()
    last = _others.get(queue, _Others())
    # After an outage, the other workers need time to report again.
    _others[queue] = _Others(tasks, now, last.observed_since if _is_recent(last) else now)


def is_known_elsewhere(delivery: Delivery) -> bool:
    """Return whether another worker recently had the task, or a version with other parameters."""
    path = _digest(delivery.name)
    return any(task.startswith(path) for task in _others.get(delivery.queue, _Others()).tasks)


def is_obsolete_tick(delivery: Delivery) -> bool:
    """Return whether a message is a tick of a task that no other worker can have."""
    lease, others = delivery.lease, _others.get(delivery.queue, _Others())
    # A token is the server time of the claim in microseconds.
    age_seconds = lease.token / 1_000_000 - lease.published_ms / 1000
    return (
        delivery.id == derive_id(get_timestamp_ms(delivery.id), delivery.queue, delivery.name)
        and _is_recent(others)
        and min(age_seconds, time.monotonic() - others.observed_since) >= OBSERVATION_SECONDS
        and _INCOMPLETE not in others.tasks
        and not is_known_elsewhere(delivery)
    )


def _get_own_digests() -> set[str]:
    # A module whose import failed halfway isn't in sys.modules.
    return {digest for module, digest, _ in list(_own.values()) if module in sys.modules}


def _is_recent(others: _Others) -> bool:
    return time.monotonic() - others.read_at < OBSERVATION_SECONDS / 2


def _digest(text: str) -> str:
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"
