"""Summarize failing groups by topic and kind of error."""

from __future__ import annotations

import datetime
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow, pairs_to_dict
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.message_names import split_label
from groupqueue.core.messages import from_epoch_ms, split_slot
from groupqueue.core.operations.halted_groups import HaltFilter

# A page of this size blocks the server for 10 to 30 ms.
GROUPS_PER_CALL = 2000
MAX_CALLS = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorKind:
    """The groups whose first message failed with the same topic and kind of error.

    Attributes:
        topic: The topic, or an empty string if no worker reported it.
        error: The first line of the error, with numbers and ids replaced by `#`.
        retried: Number of groups that are being retried.
        halted: Number of groups that are halted.
        first_at: Time of the earliest failure.
        last_at: Time of the latest failure.
        group: An example of an affected group.
        name: A task's dotted path, otherwise the topic.
    """

    topic: str
    error: str
    retried: int
    halted: int
    first_at: datetime.datetime | None
    last_at: datetime.datetime | None
    group: str
    name: str = ""

    @property
    def halts(self) -> HaltFilter:
        """A filter that matches exactly the groups halted by this kind of error."""
        return HaltFilter(topic=self.name or self.topic, error_kind=self.error)


class ErrorOverview(NamedTuple):
    """A summary of a queue's current errors, returned by `Queue.errors()`.

    Attributes:
        kinds: The kinds of error, those affecting the most groups first.
        groups: Number of groups whose first message has failed. Each started message of a
            concurrent group counts as one.
        groups_seen: Number of those groups that were scanned.
        is_complete: Whether `kinds` covers all failing groups.
    """

    kinds: tuple[ErrorKind, ...]
    groups: int
    groups_seen: int
    is_complete: bool


def count_errors(prefix: str, shards: int = 1) -> Flow[ErrorOverview]:
    """Count a shard's failing groups, within its share of a 20,000-group scan budget."""
    kinds: list[ErrorKind] = []
    cursor, groups, seen, omitted = "0", 0, 0, 0
    for _ in range(math.ceil(MAX_CALLS / shards)):
        page: Any = yield calls.errors(prefix, cursor, GROUPS_PER_CALL, list)
        groups, seen, omitted = page[0], seen + page[2], omitted + page[4]
        kinds += map(_decode_kind, map(pairs_to_dict, page[3]))
        cursor = page[1].decode()
        if cursor == "0":
            break
    return ErrorOverview(_merge_kinds(kinds), groups, seen, cursor == "0" and not omitted)


def merge_errors(overviews: Sequence[ErrorOverview]) -> ErrorOverview:
    """Merge the error summaries of several shards."""
    return ErrorOverview(
        _merge_kinds(kind for overview in overviews for kind in overview.kinds),
        sum(overview.groups for overview in overviews),
        sum(overview.groups_seen for overview in overviews),
        all(overview.is_complete for overview in overviews),
    )


def _merge_kinds(kinds: Iterable[ErrorKind]) -> tuple[ErrorKind, ...]:
    merged: dict[tuple[str, ...], ErrorKind] = {}
    for kind in kinds:
        key = kind.topic, kind.name, kind.error
        merged[key] = _combine(merged[key], kind) if key in merged else kind
    return tuple(sorted(merged.values(), key=lambda kind: -kind.retried - kind.halted))


def _combine(first: ErrorKind, second: ErrorKind) -> ErrorKind:
    return replace(
        first,
        retried=first.retried + second.retried,
        halted=first.halted + second.halted,
        first_at=min(filter(None, (first.first_at, second.first_at)), default=None),
        last_at=max(filter(None, (first.last_at, second.last_at)), default=None),
    )


def _decode_kind(fields: Mapping[str, Any]) -> ErrorKind:
    first_ms, last_ms = fields["first_ms"], fields["last_ms"]
    topic, name = split_label(decode_text(fields["topic"]))
    return ErrorKind(
        topic=topic,
        name=name,
        error=decode_text(fields["error"]),
        retried=fields["retried"],
        halted=fields["halted"],
        first_at=from_epoch_ms(first_ms) if first_ms else None,
        last_at=from_epoch_ms(last_ms) if last_ms else None,
        group=decode_text(split_slot(fields["group"])[0]),
    )
