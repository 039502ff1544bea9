"""Calls that keep a durable queue's shards consistent with its kept rows."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, TypeVar

from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    chunked,
    decode_count,
    decode_status,
    encode_name,
)
from groupqueue.core.calls.inspection import IdPage
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.exceptions import ServerUnavailable

_T = TypeVar("_T")

MAX_KEPT_PER_CALL = 500
FIRST_CURSOR = "0"
"""Starts a scan with `scan_kept`. As with HSCAN, the same value is returned at the end."""

Rest = Literal["", "wait", "run"]
"""Whether a partly restored group waits for its remaining rows. Empty if no rows remain."""

# The offsets in a journal entry: "<kind: 1 letter><time: 16 digits><id: 32 digits><detail>".
_TIME_START = 1
_ID_START = 17
_DETAIL_START = 49


class Marker:
    """Numbers the calls of a sequence, so that a shard can tell if it has lost an earlier one.

    Each call stores its step number under the marker's id, and replies "lost" unless the previous
    step is there. A call that succeeds thus proves that the shard has the effects of all earlier
    calls.

    A step that reads is never retried: two primaries could record it, but only one would reply.
    Only such a step may be the first of a new `Marker()`. Otherwise, use `start_marker`.
    """

    def __init__(self, marker_id: str = "", step: int = 0) -> None:
        self._id = marker_id or new_id()
        self._step = step

    def advance(self) -> tuple[str, int]:
        """Return the arguments that identify the next call."""
        self._step += 1
        return self._id, self._step

    def reuse_step(self) -> None:
        """Give the next call the step of a failed one, which the shard may or may not have."""
        self._step -= 1

    def attach(self, call: ScriptCall[_T]) -> ScriptCall[_T]:
        """Make a routed call the next of the sequence. After a loss, it raises OutOfSequence."""
        marker, step = self.advance()
        # The script has no arguments for a marker, so the step travels as one more routing key.
        step_key = f"{call.prefix}:#{marker} {step}"
        return dataclasses.replace(call, route=(*call.route, step_key))

    @staticmethod
    def verify(status: str) -> str:
        """Return a call's status, or raise ServerUnavailable if an earlier call was lost."""
        if status == "lost":
            raise ServerUnavailable("Redis lost data, or was unreachable, during the operation")
        return status


class KeptEnvelope(NamedTuple):
    """A message to restore. Its times are on the server's clock."""

    envelope: Envelope
    position: int
    committed_ms: int
    due_ms: int
    dead: bytes
    """The encoded fields of its dead letter, if it is one."""
    failed_head: str = ""
    """The id of the failed message behind which it is to be dead-lettered, if any."""
    order: int = 0
    """For a message that was redriven to the front, its order; see dead_letters/_redrives.lua."""


class Controls(NamedTuple):
    """Mirrored stops, pauses and rate limits, to restore unless the shard has `mirror_token`."""

    database: str
    mirror_token: str
    mirrored_ms: int
    items: Mapping[bytes, str]
    """By the names that lua/durable/read_controls.lua gives them."""

    def encode(self) -> bytes:
        """Return the argument of `apply_controls` in lua/durable/_controls.lua."""
        parts = [f"{self.database} {self.mirror_token} {self.mirrored_ms} ".encode()]
        for name, text in self.items.items():
            value = text.encode(errors="surrogateescape")
            parts.append(b"%d %s" % (len(name), name))
            parts.append(b"%d %s" % (len(value), value))
        return b"".join(parts)


class ControlPage(NamedTuple):
    """Some of a shard's stops, pauses and rate limits. The last page has an empty cursor."""

    cursor: str
    items: Mapping[bytes, str]
    now_ms: int
    mirror_token_suffix: str
    """Identifies the shard layout. Empty during resharding."""


class Change(bytes):
    """An entry of a shard's journal; see `append_changes` in lua/durable/_kept.lua."""

    __slots__ = ()

    @property
    def kind(self) -> bytes:
        """The letter that says what has happened."""
        return self[:_TIME_START]

    @property
    def time_us(self) -> int:
        """The server time of the change."""
        return int(self[_TIME_START:_ID_START])

    @property
    def message_id(self) -> str:
        """The id of the changed message."""
        return self[_ID_START:_DETAIL_START].decode()

    @property
    def detail(self) -> bytes:
        """The new value, if the kind has one."""
        return self[_DETAIL_START:]

    @property
    def header(self) -> bytes:
        """Everything but the detail. This is enough to identify the entry."""
        return self[:_DETAIL_START]


class ChangePage(NamedTuple):
    """The oldest entries of a shard's journal."""

    length: int
    """The number of entries in the whole journal."""
    entries: Sequence[Change]
    needs_sweep: bool
    """Whether messages have been removed without being journalled."""
    start: int
    """The index of the first entry."""


class KeptIds(NamedTuple):
    """The messages that a shard has accepted, as `(group, id)`."""

    status: str
    cursor: str = FIRST_CURSOR
    messages: Sequence[tuple[str, str]] = ()
    version: bytes = b""
    """Changes when a redrive or resharding moves messages, which a scan could then miss."""
    unrecorded: int = 0
    """The number of messages that the shard has ever removed without journalling them."""

    @property
    def is_last(self) -> bool:
        """Whether the scan has ended."""
        return self.cursor == FIRST_CURSOR


def split_ids(ids: Sequence[str]) -> list[Sequence[str]]:
    """Split ids into chunks that each fit in a call. Without ids, return one empty chunk."""
    if not ids:
        return [[]]
    return list(chunked(ids, MAX_KEPT_PER_CALL))


def start_marker(prefix: str) -> ScriptCall[Marker]:
    """Start a sequence. Each attempt gets its own id, so a late request can't restart it."""

    def decode(reply: Reply) -> Marker:
        _status, marker_id = reply
        return Marker(marker_id.decode(), step=1)

    return ScriptCall("mark", prefix, Marker().advance(), decode, repeatable=True, fail_fast=True)


def mark(prefix: str, marker: Marker) -> ScriptCall[str]:
    """Record the next step of a sequence that has started. Pass the result to `Marker.verify`."""
    return ScriptCall(
        "mark", prefix, marker.advance(), decode_status, repeatable=True, fail_fast=True
    )


def restore(
    prefix: str,
    marker: Marker,
    database: str,
    rows: Sequence[KeptEnvelope],
    *,
    arrival: str,
    rest: Rest,
    controls: Controls | None = None,
) -> ScriptCall[tuple[str, int]]:
    """Store the messages that a shard lacks. The result is a status and the number stored.

    If the group has further rows, `rest` says whether it waits for them.
    """
    encoded = controls.encode() if controls else ""
    arguments: list[Argument] = [*marker.advance(), database, arrival, rest, encoded, len(rows)]
    for row in rows:
        arguments += _encode_kept(row)

    def decode(reply: Reply) -> tuple[str, int]:
        status = reply[0].decode()
        stored_count = reply[1] if status == "ok" else 0
        return status, stored_count

    return ScriptCall("restore", prefix, arguments, decode, repeatable=True, fail_fast=True)


def check_kept(
    prefix: str, database: str, rows: Iterable[str], *, required: str = "", new_token: str = ""
) -> ScriptCall[set[str] | None]:
    """Find the rows that a shard lacks. Each is an id, or "<id>:<position>" for a group's tail.

    The result is None if the shard lacks the `required` checkpoint token. Otherwise
    `new_token` is stored.
    """

    def decode(reply: Reply) -> set[str] | None:
        if reply[0] != b"ok":
            return None
        _status, missing_ids = reply
        return {message_id.decode() for message_id in missing_ids}

    arguments = (database, required, new_token, " ".join(rows))
    # The reply must be true of every server that has the new token. After a failover, a retry could
    # store the token on a second primary, and only that one's reply would be seen.
    return ScriptCall(
        "check_kept", prefix, arguments, decode, repeatable=not new_token, fail_fast=True
    )


def changes(
    prefix: str, database: str, applied: Sequence[Change] = (), deferred: Iterable[str] = ()
) -> ScriptCall[ChangePage]:
    """Remove the `applied` page of a journal, except for the `deferred` ids, and read the next."""
    headers = b"".join(change.header for change in applied)
    keep_entries = 0
    arguments = (database, len(applied), headers, " ".join(deferred), keep_entries)
    return ScriptCall(
        "changes", prefix, arguments, _decode_changes, repeatable=True, fail_fast=True
    )


def peek_changes(
    prefix: str, database: str, previous: Sequence[Change] = ()
) -> ScriptCall[ChangePage]:
    """Read the page after a journal's `previous` entries, or the first if those are out of date."""
    headers = previous[0].header + previous[-1].header if previous else b""
    keep_entries = 1  # Nothing is removed, so the argument `deferred` is empty.
    arguments = (database, len(previous), headers, "", keep_entries)
    return ScriptCall(
        "changes", prefix, arguments, _decode_changes, repeatable=True, fail_fast=True
    )


def scan_kept(
    prefix: str, marker: Marker, database: str, *, cursor: str = "", ids: Iterable[str] = ()
) -> ScriptCall[KeptIds]:
    """Read a page of a shard's ids, starting with FIRST_CURSOR, or look up the given ones."""

    def decode(reply: Reply) -> KeptIds:
        if reply[0] != b"ok":
            return KeptIds(reply[0].decode())
        _status, next_cursor, groups_and_ids, version, unrecorded = reply
        names = [name.decode(errors="surrogateescape") for name in groups_and_ids]
        messages = list(zip(names[::2], names[1::2], strict=True))
        return KeptIds("ok", next_cursor.decode(), messages, version, unrecorded)

    arguments = (*marker.advance(), database, cursor, " ".join(ids))
    return ScriptCall("scan_kept", prefix, arguments, decode, repeatable=False, fail_fast=True)


def scan_stored(marker: Marker, scan: ScriptCall[IdPage]) -> ScriptCall[IdPage]:
    """Make a `scan_ids` call the next step. It then raises ServerUnavailable after a loss."""

    def decode(reply: Reply) -> IdPage:
        Marker.verify(reply[0].decode(errors="replace"))
        return scan.decode(reply)

    arguments = (*marker.advance(), *scan.arguments)
    return ScriptCall("scan_stored", scan.prefix, arguments, decode, repeatable=False)


def finish_kept(
    prefix: str,
    marker: Marker,
    database: str,
    version: bytes,
    ids: Iterable[str],
    *,
    swept: str = "",
) -> ScriptCall[str]:
    """Journal messages as finished. The status is "changed" if `version` is out of date."""
    arguments = (*marker.advance(), database, version, " ".join(ids), swept)
    return ScriptCall(
        "finish_kept", prefix, arguments, decode_status, repeatable=True, fail_fast=True
    )


def drop_kept(prefix: str, database: str, ids: Iterable[str]) -> ScriptCall[int]:
    """Forget ids that have no row. The result is the number of ids left."""
    arguments = (database, " ".join(ids))
    return ScriptCall("drop_kept", prefix, arguments, decode_count, repeatable=True, fail_fast=True)


def forget_lost(prefix: str, database: str, ids: Iterable[str]) -> ScriptCall[list[str]]:
    """Keep messages from being restored. The result is the ids of those that the shard lacks."""

    def decode(reply: Reply) -> list[str]:
        return [message_id.decode() for message_id in reply]

    arguments = (database, " ".join(ids))
    return ScriptCall("forget_lost", prefix, arguments, decode, repeatable=True, fail_fast=True)


def discard_pending(prefix: str, database: str, group: str, ids: Iterable[str]) -> ScriptCall[int]:
    """Finish the messages of pending rows that the shard lacks. The result is their number."""
    arguments = (database, encode_name(group), " ".join(ids))
    return ScriptCall(
        "discard_pending", prefix, arguments, decode_count, repeatable=True, fail_fast=True
    )


def keep_sent(send: ScriptCall[_T]) -> ScriptCall[_T]:
    """Turn a durable send into a call that only returns the positions of messages already stored.

    The reply has the same form. It lists the messages that the shard lacks as `full`, so that the
    sender leaves their rows pending.
    """
    return dataclasses.replace(send, script="keep_sent")


def read_controls(
    prefix: str, marker: Marker | None, database: str, mirror_token: str, cursor: str = ""
) -> ScriptCall[ControlPage | None]:
    """Read a page of a shard's controls. The result is None if the shard lacks the token."""

    def decode(reply: Reply) -> ControlPage | None:
        status = Marker.verify(reply[0].decode())
        if status == "missing":
            return None
        _status, next_cursor, names_and_values, now_ms, token_suffix = reply
        names = names_and_values[::2]
        values = [value.decode(errors="surrogateescape") for value in names_and_values[1::2]]
        items = dict(zip(names, values, strict=True))
        return ControlPage(next_cursor.decode(), items, now_ms, token_suffix.decode())

    marker_id, step = marker.advance() if marker else ("", 0)
    arguments = (marker_id, step, database, mirror_token, cursor)
    return ScriptCall(
        "read_controls", prefix, arguments, decode, repeatable=not marker, fail_fast=True
    )


def write_controls(
    prefix: str,
    marker: Marker,
    database: str,
    controls: Controls | None = None,
    *,
    saved: str = "",
    new_token: str = "",
) -> ScriptCall[str]:
    """Restore `controls`, or store the mirror token `new_token`.

    `saved` is the token that the database has. Pass the result to `Marker.verify`.
    """
    encoded = controls.encode() if controls else ""
    arguments = (*marker.advance(), database, encoded, saved, new_token)
    # After a failover, a retry could store the token on a primary whose controls weren't read.
    return ScriptCall(
        "write_controls", prefix, arguments, decode_status, repeatable=False, fail_fast=True
    )


def _encode_kept(row: KeptEnvelope) -> list[Argument]:
    """Return the arguments for one message; see the header of lua/durable/restore.lua."""
    envelope = row.envelope
    options = envelope.options or EnvelopeOptions()
    # The original publish time isn't kept. For a message that joined its group at once, use its
    # position, which is the time in microseconds at which the shard stored it.
    is_scheduled = row.due_ms > row.committed_ms and not options.hold
    published_ms = row.committed_ms if is_scheduled else row.position // 1000
    # Expiry and deduplication still count from the original commit.
    expires_ms = 0 if options.expires_ms is None else row.committed_ms + options.expires_ms
    dedup_end_ms = row.committed_ms + (options.dedup_ms or 0)
    encoded_options = (
        f"{row.position} {envelope.tier} {row.due_ms} {options.hold:d} {options.width or 0}"
        f" {dedup_end_ms} {row.order} {row.failed_head} {options.digest}"
    )
    element = f"{envelope.id}{published_ms:013d}{expires_ms:013d}".encode() + envelope.body
    return [encode_name(envelope.group), encoded_options, element, options.dedup_key, row.dead]


def _decode_changes(reply: Reply) -> ChangePage:
    length, entries, needs_sweep, start = reply
    return ChangePage(length, [Change(entry) for entry in entries], bool(needs_sweep), start)
