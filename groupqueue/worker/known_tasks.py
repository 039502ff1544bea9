"""Track which tasks other workers have, to decide what happens to a task that this one lacks.

During a deploy, a task that is missing here may be new, so that another worker can run it, or it
may have been deleted. To tell which, each heartbeat sends the *digests* of this process's tasks,
separated by spaces, and its reply has the other workers' lists. A task's digest is a checksum of
its path, followed by a checksum of its parameter names.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.delivery import Delivery
from groupqueue.core.identifiers import derive_id, get_timestamp_ms
from groupqueue.registry import get_unimported_modules
from groupqueue.registry.tasks import checksum, get_digests

OBSERVATION_SECONDS = 20.0
"""How long the other workers have to report a task before it counts as deleted."""
_INCOMPLETE = "*"
"""Reported by a worker that may have more tasks in a module that it couldn't import."""
_TYPES_SUFFIX = "t"
"""Follows each reported digest. To a release that can't run calls with typed arguments, the task
then seems to have other parameters here, so that release leaves such calls to this worker."""


class _Others(NamedTuple):
    """What the other workers of a queue have reported. The times are monotonic."""

    digests: frozenset[str] = frozenset()
    """The digests that this process lacks, and possibly `_INCOMPLETE`."""
    read_at: float = float("-inf")
    observed_since: float = 0.0
    """The time since which the lists have been read without a long gap."""


_others: dict[str, _Others] = {}
"""The other workers' tasks, by queue."""


def encode_own() -> str:
    """Return this process's list of tasks, for a heartbeat."""
    digests = {digest + _TYPES_SUFFIX for digest in get_digests()}
    if get_unimported_modules():
        digests.add(_INCOMPLETE)
    return " ".join(sorted(digests))


def record_others(queue: str, lists: Sequence[str]) -> None:
    """Record the lists of the queue's other workers, from the reply to a heartbeat."""
    reported = frozenset(digest.removesuffix(_TYPES_SUFFIX) for digest in " ".join(lists).split())
    digests = reported - get_digests()
    if get_unimported_modules():
        # The reply leaves out the lists that equal this process's, which are incomplete too.
        digests |= {_INCOMPLETE}
    now = time.monotonic()
    previous = _others.get(queue, _Others())
    # After an outage, the other workers need time to report again.
    observed_since = previous.observed_since if _is_recent(previous) else now
    _others[queue] = _Others(digests, read_at=now, observed_since=observed_since)


def is_known_elsewhere(delivery: Delivery) -> bool:
    """Return whether another worker recently had the task, or a version with other parameters."""
    others = _others.get(delivery.queue, _Others())
    path_checksum = checksum(delivery.name)
    return any(digest.startswith(path_checksum) for digest in others.digests)


def is_obsolete_tick(delivery: Delivery) -> bool:
    """Return whether a schedule published this message for a task that no other worker can have."""
    # A schedule derives its messages' ids from their time, queue and name. Other ids are random.
    tick_id = derive_id(get_timestamp_ms(delivery.id), delivery.queue, delivery.name)
    if delivery.id != tick_id:
        return False

    others = _others.get(delivery.queue, _Others())
    if not _is_recent(others) or _INCOMPLETE in others.digests:
        return False  # It isn't known which tasks the other workers have.

    # A worker that has the task, such as the one that published it, needs time to report that.
    claimed_at = delivery.lease.token / 1_000_000  # A token is the server time in microseconds.
    age_seconds = claimed_at - delivery.lease.published_ms / 1000
    observed_seconds = time.monotonic() - others.observed_since
    if age_seconds < OBSERVATION_SECONDS or observed_seconds < OBSERVATION_SECONDS:
        return False
    return not is_known_elsewhere(delivery)


def _is_recent(others: _Others) -> bool:
    return time.monotonic() - others.read_at < OBSERVATION_SECONDS / 2
