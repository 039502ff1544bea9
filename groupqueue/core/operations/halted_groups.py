"""Which halted groups are selected, and how do all of them go on, call by call?"""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.details import (
    Peeked,
    contains_text,
    peek_decoder,
    validate_filter_fields,
    validate_filter_type,
)
from groupqueue.core.inspection.snapshot import GroupView, HeldGroups, decode_held_groups
from groupqueue.core.messages import SLOT_SEPARATOR
from groupqueue.core.router import Shards

GROUPS_PER_CALL = calls.MAX_GROUPS_LISTED_PER_CALL


@dataclass(frozen=True, slots=True, kw_only=True)
class HaltFilter:
    """Selects halted groups, never paused ones; a field that is left out selects all."""

    error: str | None = None
    """A part of the last error's text or kind, such as "OperationalError", in any case."""
    error_kind: str | None = None
    """The last error's whole kind, as in `ErrorKind.error`."""
    reason: str | None = None
    """The word for why the head was given up, such as "max_attempts"."""
    topic: str | None = None
    """The topic of the message that was given up. With `error_kind` as in `ErrorKind.topic`."""
    since: datetime.datetime | None = None
    """Halted at or after this moment; aware."""
    until: datetime.datetime | None = None
    """Halted before this moment; aware."""

    def __post_init__(self) -> None:
        validate_filter_fields(self)

    def lets_through(self, group: GroupView) -> bool:
        """Say whether a group is selected, but for its topic."""
        return (
            group.state == "halted"
            and group.held_since is not None
            and contains_text(f"{group.last_error}\n{group.error_kind}", self.error)
            and self.error_kind in (None, group.error_kind)
            and self.reason in (None, group.held_reason)
            and (self.since is None or self.since <= group.held_since)
            and (self.until is None or group.held_since < self.until)
        )


ALL_HALTED = HaltFilter()


def find_halted(prefix: str, codec: Codec, wanted: HaltFilter) -> Flow[list[GroupView]]:
    """Read all halted groups that a filter lets through, in no order."""
    validate_filter_type(wanted, HaltFilter)
    found: dict[tuple[str, str], GroupView] = {}
    cursor = "0"
    while cursor:
        page: HeldGroups = yield calls.held(prefix, cursor, GROUPS_PER_CALL, decode_held_groups)
        cursor = page.cursor
        for group in filter(wanted.lets_through, page.groups):
            topic = group.topic
            if wanted.topic and not topic and wanted.error_kind is None:
                topic = yield from _topic_of_head(prefix, codec, group)
            if wanted.topic in (None, topic):
                found[group.group, group.head_id] = group  # pages may overlap
    return list(found.values())


def resume_halted(
    shards: Shards, groups: Sequence[GroupView], per_second: float | None
) -> Flow[int]:
    """Let groups go on that are still halted for the same failure; the result counts them."""
    done = 0
    for number, group in enumerate(groups):
        if number and per_second:
            yield 1 / per_second
        resume = partial(calls.resume, group=_name(group), halted_at=group.held_since)
        done += yield from shards.of_group(group.group, resume)
    return done


def _name(group: GroupView) -> str:
    """Return the name under which the halted message is stored; see LANE_MARK."""
    mark = SLOT_SEPARATOR.decode(errors="surrogateescape")
    return f"{group.group}{mark}{group.head_id}" if group.is_started else group.group


def _topic_of_head(prefix: str, codec: Codec, group: GroupView) -> Flow[str]:
    head: Peeked = yield calls.peek(prefix, _name(group), 0, 1, peek_decoder(codec))
    return head.messages[0].topic if head.messages else ""
