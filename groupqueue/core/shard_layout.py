"""The shard layout of a queue and the mapping of groups to shards."""

from __future__ import annotations

import hashlib
import re
from typing import Literal, NamedTuple, cast

from groupqueue.core.messages import split_subgroup
from groupqueue.exceptions import GroupQueueError, ServerUnsupported, WrongShards

MAX_SHARDS = 256

Phase = Literal["", "listing", "moving", "moved"]
"""The resharding phase. See `core.operations.resharding`."""

_MESSAGE_ID = re.compile(rb"[0-9a-f]{12}7[0-9a-f]{19}")
# "<version> <shards>", optionally followed by "<former shards> <phase>", as in "5 8 4 moving".
_STORED_LAYOUT = re.compile(r"(\d{1,15}) ([1-9]\d{0,2})(?: ([1-9]\d{0,2}) (listing|moving|moved))?")
# "<code> <shard> [<detail>] <advice>."
_ROUTING_ERROR = re.compile(
    r"\b(SHARDS|GROUPMOVES|MESSAGESMOVE|OUTOFSEQUENCE) (\d+) \[([^]]*)\] ?([^.]*)"
)


class Layout(NamedTuple):
    """A queue's shard count and resharding state, as stored on each shard."""

    shards: int
    former: int = 0
    """The previous shard count, which is kept while processes are still allowed to use it."""
    phase: Phase = ""
    version: int = 0
    """Incremented at each resharding step. 0 if the layout is unknown or not stored."""

    @classmethod
    def read(cls, stored: str) -> Layout:
        """Parse the value of the `layout` key. An empty value means one shard."""
        match = _STORED_LAYOUT.fullmatch(stored or "0 1")
        if match is None:
            raise ServerUnsupported(
                f"the queue's layout key has the unrecognized value {stored[:50]!r}"
            )
        version, shards, former, phase = match.groups("")
        return cls(int(shards), int(former or 0), cast(Phase, phase), int(version))

    @property
    def text(self) -> str:
        """The layout as it is encoded in a call's routing information."""
        return f"{self.shards} {self.former} {self.phase}" if self.phase else str(self.shards)

    @property
    def stored(self) -> str:
        """The value to store in the `layout` key."""
        return f"{self.version} {self.text}" if self.version else ""

    @property
    def is_single(self) -> bool:
        """Whether the queue has one shard and isn't being resharded, so calls need no routing."""
        return self.shards == 1 and not self.phase

    @property
    def is_changing(self) -> bool:
        """Whether groups are still being migrated."""
        return self.phase in ("listing", "moving")

    @property
    def in_use(self) -> int:
        """The number of shards that may contain groups."""
        return max(self.shards, self.former) if self.is_changing else self.shards

    def allows(self, setting: int) -> bool:
        """Return whether a process with this SHARDS setting may use the queue."""
        return setting in (self.shards, self.former)

    def is_tied_with(self, other: Layout) -> bool:
        """Return whether two layouts differ but have one version, so neither replaces the other."""
        return self != other and self.version == other.version

    def shard_of(self, group: str, *, has_left: bool = False) -> int:
        """Return a group's shard.

        During resharding, this is the group's old shard unless `has_left` is true.
        """
        shards = self.former if self.is_changing and not has_left else self.shards
        return shard_hash(group) % shards if shards > 1 else 0


def shard_hash(name: str) -> int:
    """Return a group's 16-bit hash. Must match hash_group in lua/sharding/_routing.lua.

    An ungrouped message uses its id as the group name, and the id's last 16 bits are used directly.
    See `colocate_id()`.
    """
    group = split_subgroup(name.encode(errors="surrogateescape"))[0]
    if _MESSAGE_ID.fullmatch(group):
        return int(group[-4:], 16)
    return int.from_bytes(hashlib.sha1(group, usedforsecurity=False).digest()[-2:])


def colocate_id(identifier: str, name: str) -> str:
    """Replace an id's last 16 bits so that it maps to the same shard as `name`."""
    return f"{identifier[:-4]}{shard_hash(name):04x}"


# Replies to misrouted calls ---------------------------------------------------------------


class GroupMigrating(GroupQueueError):
    """The call was rejected because the group is migrating or has migrated to another shard."""

    has_left = False
    """Whether to call the group's new shard. Otherwise, wait and call the same shard again."""


class OutOfSequence(GroupQueueError):
    """The shard lacks the previous step of the call's marker, so a retry would fail too."""


class MessagesMigrating(GroupQueueError):
    """Nothing was published because some of the groups are migrating to other shards."""

    left: frozenset[str] = frozenset()
    """The ids of messages whose groups have migrated. If it is empty, wait and retry."""


def parse_routing_error(text: str) -> GroupQueueError | None:
    """Convert a script's error message to a routing exception, or return None if it isn't one.

    See reject_call in lua/sharding/_routing.lua.
    """
    match = _ROUTING_ERROR.search(text)
    if match is None:
        return None
    code, shard, detail, message = match.groups()
    if code == "SHARDS":
        layout_error = WrongShards(message)
        layout_error.shard = int(shard)
        layout_error.stored = detail
        return layout_error
    if code == "OUTOFSEQUENCE":
        return OutOfSequence(message)
    if code == "GROUPMOVES":
        group_error = GroupMigrating()
        group_error.has_left = detail == "left"
        return group_error
    messages_error = MessagesMigrating()
    messages_error.left = frozenset(detail.split())
    return messages_error
