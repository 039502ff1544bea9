"""Read and write the audit log of operator actions."""

from __future__ import annotations

import datetime
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from groupqueue.common.compat import accept_old_names
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import get_timestamp_ms
from groupqueue.core.inspection.snapshot import decode_int, decode_text
from groupqueue.core.messages import from_epoch_ms

MAX_CLOCK_SKEW_MS = 3_600_000
"""How far the clock of a publisher, which generates ids, may be ahead of the server's."""


@accept_old_names
@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """An entry in a queue's audit log.

    Attributes:
        action: The name of the corresponding subcommand, such as "pause".
        target: The group name or message id. Empty for bulk and queue-wide actions.
        detail: Additional information, such as a filter or the new rate limit.
        count: The number of messages, groups or dead letters affected, if applicable.
        user: The user who performed the action.
        reason: The reason that the user gave.
        source: The interface used, such as "admin".
        at: When the entry was recorded. Set by the server.
    """

    action: str
    target: str = ""
    detail: str = ""
    count: int | None = None
    user: str
    reason: str = ""
    source: str = ""
    at: datetime.datetime | None = None


def add_message_ids(logged: set[str], ids: Iterable[str]) -> None:
    """Collect the ids for an entry, but stop once there are too many to be recorded."""
    if len(logged) <= calls.operations.MAX_LOGGED_MESSAGES:
        logged.update(ids)


def record_action(
    prefix: str, action: Action, groups: Collection[str] = (), message_ids: Collection[str] = ()
) -> calls.ScriptCall[bool]:
    """Append an action to the log, and to the logs of the groups and messages that it affected."""
    fields = {stored: getattr(action, name) for name, stored in _STORED_FIELDS.items()}
    fields["count"] = "" if action.count is None else str(action.count)
    fields = {name: value for name, value in fields.items() if value}
    return calls.operations.log_action(prefix, fields, groups=groups, message_ids=message_ids)


def read_actions(
    prefix: str, target: str, limit: int, *, is_message: bool = False
) -> Flow[tuple[Action, ...]]:
    """Read the most recent actions, filtered by `target` unless it is empty.

    `target` is a group's name or, with `is_message`, a message's id.
    """
    since_ms = 0
    if is_message:  # No action on a message is older than the message.
        since_ms = max(0, get_timestamp_ms(target) - MAX_CLOCK_SKEW_MS)
    actions: list[Action] = []
    start = "+"
    while start and len(actions) < limit:
        page_size = min(limit - len(actions), calls.common.MAX_LISTED_PER_CALL)
        cursor, rows = yield calls.operations.audit_log(
            prefix, target, start, page_size, is_message=is_message, since_ms=since_ms
        )
        start = cursor.decode()
        actions += (_decode_action(entry, fields) for entry, fields in rows)
    return tuple(actions)


_STORED_FIELDS = {
    "action": "verb",
    "target": "target",
    "detail": "detail",
    "user": "who",
    "reason": "why",
    "source": "via",
}


def _decode_action(entry: bytes, pairs: list[bytes]) -> Action:
    # Tolerate missing fields, since another client may have written the entry.
    fields = {name: decode_text(value) for name, value in calls.common.pairs_to_dict(pairs).items()}
    return Action(
        **{name: fields.get(stored, "") for name, stored in _STORED_FIELDS.items()},
        count=decode_int(fields["count"].encode()) if "count" in fields else None,
        at=from_epoch_ms(int(entry.partition(b"-")[0])),
    )
