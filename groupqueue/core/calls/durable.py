"""Calls that keep a durable queue's shards consistent with its kept rows."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, TypeVar

from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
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


class Marker:
    """Numbers the calls of a sequence, so that a shard can tell if it has lost an earlier one.

    A step that reads is never retried: two primaries could record it, but only one would reply.
    """

    def __init__(self) -> None:
        self._id, self._step = new_id(), 0

    def advance(self) -> tuple[str, int]:
        """Return the arguments that identify the next call."""
        self._step += 1
        return self._id, self._step

    def attach(self, call: ScriptCall[_T]) -> ScriptCall[_T]:
        """Make a routed call the next of the sequence. Only a later call can report a loss."""
        marker, step = self.advance()
        return dataclasses.replace(call, route=(*call.route, f"{call.prefix}:#{marker} {step}"))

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


class Controls(NamedTuple):
    """Mirrored stops, pauses and rate limits, to restore unless the shard has `mirror_token`."""

    database: str
    mirror_token: str
    mirrored_ms: int
    items: Mapping[bytes, str]
    """By the names that lua/durable/read_controls.lua gives them."""

    def encode(self) -> bytes:
        """Return the argument of `apply_controls` in lua/durable/_controls.lua."""
        header = f"{self.database} {self.mirror_token} {self.mirrored_ms} ".encode()
        values = (value.encode(errors="surrogateescape") for value in self.items.values())
        texts = itertools.chain.from_iterable(zip(self.items, values, strict=True))
        return header + b"".join(b"%d %s" % (len(text), text) for text in texts)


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
        return self[:1]

    @property
    def time_us(self) -> int:
        """The server time of the change."""
        return int(self[1:17])

    @property
    def message_id(self) -> str:
        """The id of the changed message."""
        return self[17:49].decode()

    @property
    def detail(self) -> bytes:
        """The new value, if the kind has one."""
        return self[49:]


class ChangePage(NamedTuple):
    """The oldest entries of a shard's journal."""

    length: int
    entries: Sequence[Change]
    needs_sweep: bool
    """Whether messages have been removed without being journalled."""
    start: int
    """The index of the first entry."""


class KeptIds(NamedTuple):
    """The messages that a shard has accepted, as `(group, id)`."""

    status: str
    cursor: str = "0"
    messages: Sequence[tuple[str, str]] = ()
    version: bytes = b""
    unrecorded: int = 0


def mark(prefix: str, marker: Marker) -> ScriptCall[str]:
    """Record the next step of a sequence. Pass the result to `Marker.verify`."""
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
    rest: Literal["", "wait", "run"],
    controls: Controls | None = None,
) -> ScriptCall[tuple[str, int]]:
    """Store the messages that a shard lacks. The result is a status and the number stored.

    If the group has further rows, `rest` says whether it waits for them.
    """
    encoded = controls.encode() if controls else ""
    arguments: list[Argument] = [*marker.advance(), database, arrival, rest, encoded, len(rows)]
    for envelope, position, committed_ms, due_ms, dead, failed_head in rows:
        options = envelope.options or EnvelopeOptions()
        is_scheduled = due_ms > committed_ms and not options.hold
        published_ms = committed_ms if is_scheduled else position // 1000
        expires_ms = 0 if options.expires_ms is None else committed_ms + options.expires_ms
        window_end_ms = committed_ms + (options.dedup_ms or 0)
        arguments += (
            encode_name(envelope.group),
            f"{position} {envelope.tier} {due_ms} {options.hold:d} {options.width or 0}"
            f" {window_end_ms} {failed_head} {options.digest}",
            f"{envelope.id}{published_ms:013d}{expires_ms:013d}".encode() + envelope.body,
            options.dedup_key,
            dead,
        )

    def decode(reply: Reply) -> tuple[str, int]:
        return reply[0].decode(), reply[1] if len(reply) > 1 else 0

    return ScriptCall("restore", prefix, arguments, decode, repeatable=True, fail_fast=True)


def check_kept(
    prefix: str, database: str, rows: Iterable[str], *, required: str = "", new_token: str = ""
) -> ScriptCall[set[str] | None]:
    """Find the rows that a shard lacks. Each is an id, or "<id>:<position>" for a group's tail.

    The result is None if the shard lacks the `required` checkpoint token. Otherwise
    `new_token` is stored.
    """

    def decode(reply: Reply) -> set[str] | None:
        return {message_id.decode() for message_id in reply[1]} if reply[0] == b"ok" else None

    arguments = (database, required, new_token, " ".join(rows))
    # A retry could store the token in two states of the shard, and only describe one of them.
    return ScriptCall(
        "check_kept", prefix, arguments, decode, repeatable=not new_token, fail_fast=True
    )


def changes(
    prefix: str, database: str, applied: Sequence[Change] = (), deferred: Iterable[str] = ()
) -> ScriptCall[ChangePage]:
    """Remove the `applied` page of a journal, except for the `deferred` ids, and read the next."""
    first, last = (applied[0][:49], applied[-1][:49]) if applied else (b"", b"")
    arguments = (database, len(applied), first, last, " ".join(deferred), 0)
    return ScriptCall(
        "changes", prefix, arguments, _decode_changes, repeatable=True, fail_fast=True
    )


def peek_changes(
    prefix: str, database: str, previous: ChangePage | None = None
) -> ScriptCall[ChangePage]:
    """Read the page of a journal that follows `previous`, or the first if that is out of date."""
    count, last = 0, b""
    if previous:
        count, last = previous.start + len(previous.entries), previous.entries[-1][:49]
    arguments = (database, count, "", last, "", 1)
    return ScriptCall(
        "changes", prefix, arguments, _decode_changes, repeatable=True, fail_fast=True
    )


def scan_kept(
    prefix: str, marker: Marker, database: str, *, cursor: str = "", ids: Iterable[str] = ()
) -> ScriptCall[KeptIds]:
    """Read a page of a shard's ids, starting with the cursor "0", or look up the given ones."""

    def decode(reply: Reply) -> KeptIds:
        if reply[0] != b"ok":
            return KeptIds(reply[0].decode())
        names = [name.decode(errors="surrogateescape") for name in reply[2]]
        messages = list(zip(names[::2], names[1::2], strict=True))
        return KeptIds("ok", reply[1].decode(), messages, *reply[3:])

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
    return ScriptCall(
        "drop_kept", prefix, arguments, lambda reply: reply[0], repeatable=True, fail_fast=True
    )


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
    """Make a durable send store nothing. The messages that the shard lacks count as `full`."""
    return dataclasses.replace(send, script="keep_sent")


def read_controls(
    prefix: str, marker: Marker | None, database: str, mirror_token: str, cursor: str = ""
) -> ScriptCall[ControlPage | None]:
    """Read a page of a shard's controls. The result is None if the shard lacks the token."""

    def decode(reply: Reply) -> ControlPage | None:
        if Marker.verify(reply[0].decode()) == "missing":
            return None
        values = (value.decode(errors="surrogateescape") for value in reply[2][1::2])
        items = dict(zip(reply[2][::2], values, strict=True))
        return ControlPage(reply[1].decode(), items, reply[3], reply[4].decode())

    arguments = (*(marker.advance() if marker else ("", 0)), database, mirror_token, cursor)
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
    """Restore controls, or store a mirror token after `saved`. Check it with `Marker.verify`."""
    encoded = controls.encode() if controls else ""
    arguments = (*marker.advance(), database, encoded, saved, new_token)
    # A retry could store the token in a state of the shard that hasn't been read.
    return ScriptCall(
        "write_controls", prefix, arguments, decode_status, repeatable=False, fail_fast=True
    )


def _decode_changes(reply: Reply) -> ChangePage:
    return ChangePage(reply[0], list(map(Change, reply[1])), bool(reply[2]), reply[3])
