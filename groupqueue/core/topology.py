"""How many shards has a queue, and which of them has a group?"""

from __future__ import annotations

import hashlib
import re
from typing import Literal, NamedTuple, cast

from groupqueue.core.messages import split_slot
from groupqueue.exceptions import GroupQueueError, ServerUnsupported, WrongShards

MAX_SHARDS = 256

Phase = Literal["", "listing", "moving", "moved"]
"""How far a change of the number of shards is; see core.operations.resharding."""

_MESSAGE_ID = re.compile(rb"[0-9a-f]{12}7[0-9a-f]{19}")
_STORED = re.compile(r"(\d{1,15}) ([1-9]\d{0,2})(?: ([1-9]\d{0,2}) (listing|moving|moved))?")

_REFUSAL = re.compile(r"\b(SHARDS|GROUPMOVES|MESSAGESMOVE) (\d+) \[([^]]*)\] ?([^.]*)")


class Layout(NamedTuple):
    """The number of a queue's shards, as each of them notes it."""

    shards: int
    former: int = 0
    """The number before a change, until processes that have it are refused."""
    phase: Phase = ""
    version: int = 0
    """Grows with each step of a change; 0 where nothing is stored, or it is not known."""

    @classmethod
    def read(cls, stored: str) -> Layout:
        """Return what the key `layout` says; a queue without it has one shard."""
        found = _STORED.fullmatch(stored or "0 1")
        if found is None:
            raise ServerUnsupported(
                f"the queue's key layout says {stored[:50]!r}, which no known release writes"
            )
        version, shards, former, phase = found.groups("")
        return cls(int(shards), int(former or 0), cast(Phase, phase), int(version))

    @property
    def text(self) -> str:
        """What a call says of the layout by which its shard was chosen."""
        return f"{self.shards} {self.former} {self.phase}" if self.phase else str(self.shards)

    @property
    def stored(self) -> str:
        """The value of the key `layout`."""
        return f"{self.version} {self.text}" if self.version else ""

    @property
    def is_single(self) -> bool:
        """Whether it is what a call without a route goes by: one shard, and no change."""
        return self.shards == 1 and not self.phase

    @property
    def is_changing(self) -> bool:
        """Whether groups are still to move."""
        return self.phase in ("listing", "moving")

    @property
    def in_use(self) -> int:
        """How many shards may have groups."""
        return max(self.shards, self.former) if self.is_changing else self.shards

    def shard_of(self, group: str, *, has_left: bool = False) -> int:
        """Return which shard to ask for a group: its former one, until that says it has left."""
        shards = self.former if self.is_changing and not has_left else self.shards
        return shard_hash(group) % shards if shards > 1 else 0


def shard_hash(name: str) -> int:
    """Return the 16 bits that choose a group's shard, as hash_group in lua/sharding/_routing.lua does.

    A message without a group has its id for one, whose end counts as it is: see `colocate_id`.
    """
    whole = split_slot(name.encode(errors="surrogateescape"))[0]
    if _MESSAGE_ID.fullmatch(whole):
        return int(whole[-4:], 16)
    return int.from_bytes(hashlib.sha1(whole, usedforsecurity=False).digest()[-2:])


def colocate_id(identifier: str, name: str) -> str:
    """Return an id that leads to the same shard as a name, for 16 of its random bits."""
    return f"{identifier[:-4]}{shard_hash(name):04x}"


# Replies to misrouted calls ---------------------------------------------------------------


class GroupMigrating(GroupQueueError):
    """The group is on its way to another shard, or has left this one; nothing was done."""

    has_left = False


class MessagesMigrating(GroupQueueError):
    """Groups of these messages move to other shards; nothing was stored."""

    left: frozenset[str] = frozenset()
    """The ids of those whose groups have left; without any, one is just leaving."""


def parse_routing_error(text: str) -> GroupQueueError | None:
    """Return the refusal that a script's error stands for, if any.

    See reject_call in lua/sharding/_routing.lua.
    """
    found = _REFUSAL.search(text)
    if found is None:
        return None
    word, shard, detail, advice = found.groups()
    if word == "SHARDS":
        wrong = WrongShards(advice)
        wrong.shard, wrong.stored = int(shard), detail
        return wrong
    if word == "GROUPMOVES":
        moves = GroupMigrating()
        moves.has_left = detail == "left"
        return moves
    move = MessagesMigrating()
    move.left = frozenset(detail.split())
    return move
