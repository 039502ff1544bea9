"""What does a shard say to a call that belongs elsewhere? core.router acts on it."""

from __future__ import annotations

import re

from groupqueue.exceptions import GroupQueueError, WrongShards

_REFUSAL = re.compile(r"\b(SHARDS|GROUPMOVES|MESSAGESMOVE) (\d+) \[([^]]*)\] ?([^.]*)")


class GroupMoves(GroupQueueError):
    """The group is on its way to another shard, or has left this one; nothing was done."""

    has_left = False


class MessagesMove(GroupQueueError):
    """Groups of these messages move to other shards; nothing was stored."""

    left: frozenset[str] = frozenset()
    """The ids of those whose groups have left; without any, one is just leaving."""


def refusal_in(text: str) -> GroupQueueError | None:
    """Return the refusal that a script's error stands for, if any.

    See refuse in lua/sharding/_routing.lua.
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
        moves = GroupMoves()
        moves.has_left = detail == "left"
        return moves
    move = MessagesMove()
    move.left = frozenset(detail.split())
    return move
