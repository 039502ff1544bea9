"""What have operators done to a queue, who, and why?"""

from __future__ import annotations

import datetime
from dataclasses import dataclass
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.messages import from_epoch_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """Something that an operator did to a queue, one of its groups or messages."""

    verb: str
    """What was done, by the name that the command line has for it."""
    target: str = ""
    """The group, else the message; empty for several or the whole queue."""
    detail: str = ""
    """What else there is to say: how many messages, the new rate."""
    who: str
    why: str = ""
    via: str = ""
    """Where it was asked for, such as "admin"."""
    at: datetime.datetime | None = None
    """When it was noted, by the server's clock."""


def record_action(prefix: str, action: Action) -> calls.ScriptCall[bool]:
    """Write an action into the log; its moment is now."""
    fields = {name: getattr(action, name) for name in _NOTED}
    return calls.note(prefix, {name: value for name, value in fields.items() if value})


def read_actions(prefix: str, target: str, limit: int) -> Flow[tuple[Action, ...]]:
    """Read the newest actions, those of one target if it is named."""
    found: list[Action] = []
    start = "+"
    while start and len(found) < limit:
        most = min(limit - len(found), calls.MAX_LISTED_PER_CALL)
        page: _Page = yield calls.actions(prefix, target, start, most, _decode_page)
        start = page.following
        found += page.actions
    return tuple(found)


_NOTED = ("verb", "target", "detail", "who", "why", "via")


class _Page(NamedTuple):
    following: str
    actions: list[Action]


def _decode_page(reply: Any) -> _Page:
    return _Page(reply[0].decode(), [_action(entry, fields) for entry, fields in reply[1]])


def _action(entry: bytes, pairs: list[bytes]) -> Action:
    # Another program may have written the entry: what is missing is shown empty.
    told = {name: decode_text(value) for name, value in calls.pairs_to_dict(pairs).items()}
    return Action(
        **{name: told.get(name, "") for name in _NOTED},
        at=from_epoch_ms(int(entry.partition(b"-")[0])),
    )
