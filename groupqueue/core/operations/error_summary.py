"""Which errors keep groups waiting, and how many? Counted by topic and kind, call by call."""

from __future__ import annotations

import datetime
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, pairs_to_dict
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.messages import from_epoch_ms, split_slot
from groupqueue.core.operations.halted_groups import HaltFilter

# So many hold the server up for 10 to 30 ms.
GROUPS_PER_CALL = 2000
MAX_CALLS = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorKind:
    """One kind of error, and the groups whose heads have failed with it."""

    topic: str
    """The topic of these heads; empty if no worker has told it."""
    error: str
    """The error's first line, with `#` for numbers and ids."""
    retried: int
    """How many groups wait for another attempt, or are at it."""
    halted: int
    """How many groups wait for an operator."""
    first_at: datetime.datetime | None
    """When the first of these heads began to fail."""
    last_at: datetime.datetime | None
    """When one of them failed last."""
    group: str
    """One of the groups."""

    @property
    def halts(self) -> HaltFilter:
        """The filter that selects the halted groups of this kind, and no others."""
        return HaltFilter(topic=self.topic, error_kind=self.error)


class ErrorOverview(NamedTuple):
    """The errors of a queue."""

    kinds: tuple[ErrorKind, ...]
    """Those of most groups first."""
    groups: int
    """How many groups have a head that has failed; each started message of a wide group counts."""
    groups_seen: int
    """How many of them were looked at."""
    is_complete: bool
    """Whether `kinds` counts them all."""


def count_errors(prefix: str, shards: int = 1) -> Flow[ErrorOverview]:
    """Count a shard's groups with an error by kind; of very many, its share of about 20,000."""
    found: list[ErrorKind] = []
    cursor, groups, seen, left_out = "0", 0, 0, 0
    for _ in range(math.ceil(MAX_CALLS / shards)):
        page: Any = yield calls.errors(prefix, cursor, GROUPS_PER_CALL, list)
        groups, seen, left_out = page[0], seen + page[2], left_out + page[4]
        found += map(_kind, map(pairs_to_dict, page[3]))
        cursor = page[1].decode()
        if cursor == "0":
            break
    return ErrorOverview(_each_once(found), groups, seen, cursor == "0" and not left_out)


def merge_errors(parts: Sequence[ErrorOverview]) -> ErrorOverview:
    """Return the errors of all shards."""
    return ErrorOverview(
        _each_once(kind for part in parts for kind in part.kinds),
        sum(part.groups for part in parts),
        sum(part.groups_seen for part in parts),
        all(part.is_complete for part in parts),
    )


def _each_once(kinds: Iterable[ErrorKind]) -> tuple[ErrorKind, ...]:
    found: dict[tuple[str, str], ErrorKind] = {}
    for kind in kinds:
        which = kind.topic, kind.error
        found[which] = _together(found[which], kind) if which in found else kind
    return tuple(sorted(found.values(), key=lambda kind: -kind.retried - kind.halted))


def _together(one: ErrorKind, other: ErrorKind) -> ErrorKind:
    return replace(
        one,
        retried=one.retried + other.retried,
        halted=one.halted + other.halted,
        first_at=min(filter(None, (one.first_at, other.first_at)), default=None),
        last_at=max(filter(None, (one.last_at, other.last_at)), default=None),
    )


def _kind(told: Mapping[str, Any]) -> ErrorKind:
    first_ms, last_ms = told["first_ms"], told["last_ms"]
    return ErrorKind(
        topic=decode_text(told["topic"]),
        error=decode_text(told["error"]),
        retried=told["retried"],
        halted=told["halted"],
        first_at=from_epoch_ms(first_ms) if first_ms else None,
        last_at=from_epoch_ms(last_ms) if last_ms else None,
        group=decode_text(split_slot(told["group"])[0]),
    )
