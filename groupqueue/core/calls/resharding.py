"""What is asked of a shard about the number of shards, and to change it?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.base import Argument, Reply, ScriptCall, decode_status, decode_success
from groupqueue.core.topology import Layout


def layout(prefix: str, newer: str = "", *, if_unused: str = "") -> ScriptCall[Layout]:
    """Offer a shard a layout, and one for the case that it was never used; return its own."""

    def decode(reply: Reply) -> Layout:
        return Layout.read(reply[0].decode(errors="replace"))

    return ScriptCall("layout", prefix, (newer, if_unused), decode, repeatable=True)


class MoveStatus(NamedTuple):
    """A shard's layout and contents, and a page of the groups that resharding has paused."""

    layout: Layout
    groups: int
    scheduled: int
    dead_letters: int
    cursor: str
    paused: list[str]


def move_status(prefix: str, cursor: str = "0") -> ScriptCall[MoveStatus]:
    """Read a shard's status, whatever its layout. The last page has the cursor "0"."""

    def decode(reply: Reply) -> MoveStatus:
        stored, groups, scheduled, dead_letters, next_cursor, fields = reply
        current = Layout.read(stored.decode(errors="replace"))
        paused = [name.decode(errors="surrogateescape") for name in fields[::2]]
        return MoveStatus(current, groups, scheduled, dead_letters, next_cursor.decode(), paused)

    return ScriptCall("move_status", prefix, (cursor,), decode, repeatable=True)


def replicated(
    prefix: str, shards: Sequence[int] = (), *, clear: bool = False
) -> ScriptCall[set[int]]:
    """Add to the record of shards that have replicas, or clear it; return the record."""

    def decode(reply: Reply) -> set[int]:
        return set(map(int, reply))

    arguments = (" ".join(map(str, shards)), int(clear))
    return ScriptCall("replicated", prefix, arguments, decode, repeatable=True)


def clear_retired(prefix: str, stored_layout: str, cursor: str = "") -> ScriptCall[str]:
    """Delete a page of a retired shard's keys; return the next cursor, or "" at the end."""
    return ScriptCall(
        "clear_retired", prefix, (stored_layout, cursor), decode_status, repeatable=True
    )


class MigrationPage(NamedTuple):
    """A page of what a shard has noted as leaving: go on with the cursor until it is empty."""

    cursor: str
    last_token: int
    rows: list[tuple[bytes, ...]]
    """What every shard has to know."""


def leavers(prefix: str, cursor: str = "") -> ScriptCall[MigrationPage]:
    """Have a shard note which groups of a page are to leave it."""

    def decode(reply: Reply) -> MigrationPage:
        following, token, rows = reply
        return MigrationPage(following.decode(), int(token), [tuple(row) for row in rows])

    return ScriptCall("leavers", prefix, (cursor,), decode, repeatable=True)


def seal(prefix: str, *, commit: bool) -> ScriptCall[bool]:
    """Prepare or commit the closing of the list of leaving groups; False if it is incomplete."""
    return ScriptCall("seal", prefix, (int(commit),), decode_success, repeatable=True)


class MigrationBatch(NamedTuple):
    """What a shard has packed for another one."""

    groups_left: int
    """-1 when they are not all listed."""
    leased: int
    """How many of the next groups cannot go yet."""
    number: int
    target: int
    words: list[bytes]
    """Empty when there is nothing to send now."""


def pack(
    prefix: str,
    delivered: int = 0,
    passed: int = 0,
    *,
    holds: bool = False,
    replicated: bool = False,
) -> ScriptCall[MigrationBatch]:
    """Have the next parcel packed, given the number of the last one that was delivered."""

    def decode(reply: Reply) -> MigrationBatch:
        groups_left, leased, number, target, words = reply
        return MigrationBatch(groups_left, leased, int(number), int(target), words)

    arguments = (delivered, passed, int(holds), int(replicated))
    return ScriptCall("pack", prefix, arguments, decode, repeatable=True)


def unpack(
    prefix: str, words: Sequence[Argument], sender: int = 0, number: int = 0
) -> ScriptCall[bool]:
    """Deliver a parcel; False when it has to be offered again."""
    return ScriptCall("unpack", prefix, (sender, number, *words), decode_success, repeatable=True)


def lagging(prefix: str, shards: int) -> ScriptCall[list[str]]:
    """Ask for living workers that serve fewer shards, or know none."""

    def decode(reply: Reply) -> list[str]:
        return [worker.decode(errors="replace") for worker in reply]

    return ScriptCall("lagging", prefix, (shards,), decode, repeatable=True)
