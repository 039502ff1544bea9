"""Verify that interrupted calls have ended, and that their neighbours and receivers carry on."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from proof.commits.oracle import MAX_WAIT_SECONDS
from proof.exemptions import Exemption

Period = tuple[float, float]

NO_WORKER = Exemption(
    "only worker being replaced",
    "docs/concepts/guarantees.md",
    "A running worker must have its handler.",
)
"""From a shutdown until the next worker has started."""


class Message(NamedTuple):
    """A message whose handler succeeds unless it is interrupted."""

    number: int
    group: str
    at: float
    """When it was published."""


class Start(NamedTuple):
    """The start of a handler call."""

    group: str
    token: int
    at: float


class Write(NamedTuple):
    """An effect of a statement or subprocess that a call started."""

    source: str
    group: str
    token: int
    at: float


class History(NamedTuple):
    """The data collected from a completed run."""

    messages: Sequence[Message] = ()
    finished_at: Mapping[int, float] = {}
    """When each message's handler first returned."""
    starts: Sequence[Start] = ()
    writes: Sequence[Write] = ()
    exhausted: Collection[str] = ()
    """The groups for which a receiver should have stored an incident."""
    incidents: Collection[str] = ()
    deployments: Sequence[Period] = ()

    def get_wait(self, message: Message) -> float:
        return get_wait(message, self.finished_at.get(message.number, math.inf), self.deployments)


def get_wait(message: Message, until: float, deployments: Sequence[Period]) -> float:
    """Return how long a message has waited, except while the only worker was being replaced."""
    overlaps = (min(end, until) - max(start, message.at) for start, end in deployments)
    return until - message.at - sum(seconds for seconds in overlaps if seconds > 0)


def find_violations(history: History) -> dict[str, list[str]]:
    """Return the descriptions of all violations, keyed by check name."""
    return {name: found for name, check in CHECKS.items() if (found := list(check(history)))}


def count_exemptions(history: History) -> dict[str, int]:
    """Return how many messages would have starved if deployments counted as waiting."""
    without_deployments = history._replace(deployments=())
    count = len(list(_find_starved(without_deployments))) - len(list(_find_starved(history)))
    return {NO_WORKER.name: count}


def _find_starved(history: History) -> Iterator[str]:
    for message in history.messages:
        if (seconds := history.get_wait(message)) > MAX_WAIT_SECONDS:
            outcome = "never finished" if seconds == math.inf else f"took {seconds:.0f} s"
            yield f"message {message.number} of {message.group} {outcome}"


def _find_outlived(history: History) -> Iterator[str]:
    starts = defaultdict(list)
    for start in history.starts:
        starts[start.group].append(start)
    last_writes = {write[:3]: write.at for write in sorted(history.writes)}
    for (source, group, token), at in last_writes.items():
        later = (start.at for start in starts[group] if start.token > token)
        if (seconds := at - min(later, default=math.inf)) > 0:
            yield f"a {source} of {group} wrote {seconds:.3f} s after the group's next call began"


def _find_unreceived(history: History) -> Iterator[str]:
    for group in history.exhausted:
        if group not in history.incidents:
            yield f"no receiver stored the incident of {group}"


CHECKS = {"starved": _find_starved, "outlived": _find_outlived, "unreceived": _find_unreceived}
