"""Find halted groups that match a filter."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from dataclasses import dataclass

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.dead_letters import (
    contains_text,
    validate_filter_fields,
    validate_filter_type,
)
from groupqueue.core.inspection.error_kinds import TIMEOUT_CLASS, is_timeout
from groupqueue.core.inspection.snapshot import (
    GroupView,
    decode_held_groups,
    read_groups,
)
from groupqueue.core.inspection.stored_messages import MessagePage, peek_decoder
from groupqueue.core.messages import SUBGROUP_SEPARATOR, Lease, split_element

GROUPS_PER_CALL = calls.inspection.MAX_GROUPS_LISTED_PER_CALL


@dataclass(frozen=True, slots=True, kw_only=True)
class HaltFilter:
    """Criteria for selecting halted groups. An empty filter matches all of them.

    Paused groups never match.

    Attributes:
        error: Case-insensitive substring of the last error or of `GroupView.error_kind`, such as
            "OperationalError".
        error_kind: Exact kind or exception class of the last error, as in `ErrorKind.error`.
        origin: Exact class and location of the last error, as in `ErrorKind.origin`.
        reason: Exact reason for the halt, such as "max_attempts".
        topic: Topic of the failed message, or a task's dotted path. If `error_kind` or `origin` is
            also given, it is compared with `ErrorKind.topic` and `ErrorKind.name`.
        since: Match groups halted at or after this datetime.
        until: Match groups halted before this datetime.

    Raises:
        InvalidArgument: If a field has the wrong type, `error` is blank, or a datetime is naive
            although USE_TZ is enabled.
    """

    error: str | None = None
    error_kind: str | None = None
    origin: str | None = None
    reason: str | None = None
    topic: str | None = None
    since: datetime.datetime | None = None
    until: datetime.datetime | None = None

    def __post_init__(self) -> None:
        validate_filter_fields(self)

    def lets_through(self, group: GroupView) -> bool:
        """Return whether a group matches all criteria other than `topic`.

        :meta private:
        """
        shared_origin = TIMEOUT_CLASS if is_timeout(group.last_error) else group.origin
        return (
            group.state == "halted"
            and group.held_since is not None
            and contains_text(f"{group.last_error}\n{group.error_kind}", self.error)
            and self.error_kind in (None, group.error_kind, shared_origin.partition(" ")[0] or None)
            and self.origin in (None, group.origin, shared_origin)
            and self.reason in (None, group.held_reason)
            and (self.since is None or self.since <= group.held_since)
            and (self.until is None or group.held_since < self.until)
        )


ALL_HALTED = HaltFilter()


def find_held(prefix: str, matches: Callable[[GroupView], bool]) -> Flow[list[GroupView]]:
    """Return a shard's paused and halted groups that match. A group may be listed twice."""
    groups, cursor = list[GroupView](), "0"
    while cursor:
        page = yield calls.inspection.held(prefix, cursor, GROUPS_PER_CALL, decode_held_groups)
        cursor = page.cursor
        groups += filter(matches, page.groups)
    return groups


def find_halted(prefix: str, codec: Codec, selection: HaltFilter) -> Flow[list[GroupView]]:
    """Read all matching halted groups of a shard, in arbitrary order."""
    validate_filter_type(selection, HaltFilter)
    matches: dict[tuple[str, str], GroupView] = {}
    for group in (yield from find_held(prefix, selection.lets_through)):
        topic, name = group.topic, group.name
        # Earlier releases recorded only the topic with a failure.
        is_unnamed = not topic or name in TASK_TOPICS
        if selection.topic and is_unnamed and selection.error_kind is selection.origin is None:
            topic, name = yield from _read_head_names(prefix, codec, group)
        if selection.topic in (None, topic, name):
            matches[group.group, group.head_id] = group  # Pages may overlap.
    return list(matches.values())


def read_halted_head(prefix: str, group: str, message_id: str) -> Flow[Lease | None]:
    """Read a halted message, or return None if the message isn't halted.

    The message is returned as a `Lease` with a token of 0, but it isn't actually leased.
    """
    subgroup = group + SUBGROUP_SEPARATOR.decode(errors="surrogateescape") + message_id
    for view in (yield from read_groups(prefix, [group, subgroup])):
        if view.state == "halted" and view.head_id == message_id:
            _, elements = yield calls.inspection.peek(
                prefix, get_stored_name(view), view.started, 1, list
            )
            for head_id, published_ms, expires_ms, body in map(split_element, elements):
                if head_id == message_id:
                    return Lease(group, 0, head_id, body, view.tier, 1, 0, published_ms, expires_ms)
    return None


def get_stored_name(group: GroupView) -> str:
    """Return the group or subgroup name that a halted message is stored under."""
    separator = SUBGROUP_SEPARATOR.decode(errors="surrogateescape")
    return f"{group.group}{separator}{group.head_id}" if group.is_started else group.group


def _read_head_names(prefix: str, codec: Codec, group: GroupView) -> Flow[tuple[str, str]]:
    head: MessagePage = yield calls.inspection.peek(
        prefix, get_stored_name(group), 0, 1, peek_decoder(codec)
    )
    return (head.messages[0].topic, head.messages[0].name) if head.messages else ("", "")
