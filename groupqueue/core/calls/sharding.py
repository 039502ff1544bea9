"""Script calls that read the shard layout and migrate groups between shards."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.common import Argument, Reply, ScriptCall, decode_status, decode_success
from groupqueue.core.shard_layout import Layout

UNLISTED = -1


def layout(prefix: str, newer: str = "", *, if_unused: str = "") -> ScriptCall[Layout]:
    """Read the layout that is stored on a shard, optionally updating it first.

    `newer` replaces the stored layout if it has a higher version. `if_unused` is the layout to
    store if the shard has never been used.
    """

    def decode(reply: Reply) -> Layout:
        return Layout.read(reply[0].decode(errors="replace"))

    return ScriptCall("layout", prefix, (newer, if_unused), decode, repeatable=True, confirmed=True)


class MigrationStatus(NamedTuple):
    """A shard's layout and contents, and a page of the groups that resharding has paused."""

    layout: Layout
    groups: int
    scheduled: int
    dead_letters: int
    cursor: str
    paused: list[str]


def move_status(prefix: str, cursor: str = "0") -> ScriptCall[MigrationStatus]:
    """Read a shard's status without validating its layout. The last page has the cursor "0"."""

    def decode(reply: Reply) -> MigrationStatus:
        stored, groups, scheduled, dead_letters, next_cursor, names_and_states = reply
        current = Layout.read(stored.decode(errors="replace"))
        paused = [name.decode(errors="surrogateescape") for name in names_and_states[::2]]
        return MigrationStatus(
            current, groups, scheduled, dead_letters, next_cursor.decode(), paused
        )

    return ScriptCall("move_status", prefix, (cursor,), decode, repeatable=True)


def replicated(
    prefix: str, shards: Sequence[int] = (), *, clear: bool = False
) -> ScriptCall[set[int]]:
    """Add `shards` to the stored set of shards that have replicas. The result is the whole set.

    If `clear` is true, empty the set instead.
    """

    def decode(reply: Reply) -> set[int]:
        return set(map(int, reply))

    arguments = (" ".join(map(str, shards)), int(clear))
    return ScriptCall("replicated", prefix, arguments, decode, repeatable=True)


def clear_retired(prefix: str, stored_layout: str, cursor: str = "") -> ScriptCall[str]:
    """Delete one page of a retired shard's keys.

    The result is the next cursor, or an empty string after the last page.
    """
    return ScriptCall(
        "clear_retired", prefix, (stored_layout, cursor), decode_status, repeatable=True
    )


class MigrationPage(NamedTuple):
    """Progress in listing the groups to migrate. The last page has an empty cursor."""

    cursor: str
    last_token: int
    """The last fencing token that the shard has issued."""
    rows: list[tuple[bytes, ...]]
    """Records of no known group, which every shard needs. Each is (kind, name, value, …)."""


def mark_migrating(prefix: str, cursor: str = "") -> ScriptCall[MigrationPage]:
    """Scan a page of a shard's groups and mark those that must migrate."""

    def decode(reply: Reply) -> MigrationPage:
        next_cursor, token, rows = reply
        return MigrationPage(next_cursor.decode(), int(token), [tuple(row) for row in rows])

    return ScriptCall("mark_migrating", prefix, (cursor,), decode, repeatable=True)


def seal(prefix: str, *, commit: bool) -> ScriptCall[bool]:
    """Finalize the list of groups to migrate.

    Call this twice: first with `commit=False`, then with `commit=True`. The result is False if the
    list is incomplete.
    """
    return ScriptCall("seal", prefix, (int(commit),), decode_success, repeatable=True)


class MigrationBatch(NamedTuple):
    """Serialized groups to transfer to another shard."""

    groups_left: int
    """The number of groups left to migrate, or UNLISTED if the migration list is incomplete."""
    leased: int
    """The number of groups that were skipped because they are leased."""
    number: int
    """Identifies the batch, so that the target imports it only once."""
    target: int
    """The shard that must import the batch."""
    data: list[bytes]
    """The serialized data, which is empty if no group is ready to migrate."""


def pack(
    prefix: str,
    delivered: int = 0,
    offset: int = 0,
    *,
    pause_busy: bool = False,
    replicated: bool = False,
) -> ScriptCall[MigrationBatch]:
    """Export the next batch of groups to migrate to another shard.

    `delivered` is the number of the last batch that was imported successfully, or 0. Until a batch
    is delivered, it is returned again. `offset` is the number of leased groups to skip, and
    `pause_busy` blocks further claims of leased groups. `replicated` says that the shard has
    replicas, and so must record its intent before it hands over a group.
    """

    def decode(reply: Reply) -> MigrationBatch:
        groups_left, leased, number, target, data = reply
        return MigrationBatch(groups_left, leased, int(number), int(target), data)

    arguments = (delivered, offset, int(pause_busy), int(replicated))
    return ScriptCall("pack", prefix, arguments, decode, repeatable=True, confirmed=True)


def unpack(
    prefix: str, data: Sequence[Argument], sender: int = 0, number: int = 0
) -> ScriptCall[bool]:
    """Import a migration batch. The result is False if it must be sent again.

    In `data`, each row is preceded by its length. `sender` is the source shard, and `number` is the
    batch's number, or 0 for rows that are safe to import twice.
    """
    arguments = (sender, number, *data)
    return ScriptCall("unpack", prefix, arguments, decode_success, repeatable=True, confirmed=True)


def lagging(prefix: str, shards: int) -> ScriptCall[list[str]]:
    """List the live workers that can't serve the number of shards given in `shards`.

    This includes workers that don't support sharding.
    """

    def decode(reply: Reply) -> list[str]:
        return [worker.decode(errors="replace") for worker in reply]

    return ScriptCall("lagging", prefix, (shards,), decode, repeatable=True)
