"""Script calls that publish messages, directly or from the outbox."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    decode_success,
    encode_name,
    validate_batch_size,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.exceptions import DedupConflict, GroupFull, InvalidMessage

MAX_MESSAGES_PER_CALL = 1000
MAX_MESSAGES_WITH_OPTIONS_PER_CALL = 500
TIER_DIGITS = "01234"
_TIERS_ARGUMENT = 3  # The index of `tiers` in the arguments of the `publish` script.
NOT_STORED = 0
"""The position of a message that no durable send has stored, such as a duplicate."""
BROKEN = -1
"""The position of a message whose group must be restored first. See `RelayResult.kept`."""
OUTDATED = -2
"""The position of a message whose group's predecessors must be sent too."""
Duplicates = dict[int, str]
"""Maps the index of each duplicate in a call to the id of the original message."""


class OtherTaskId(str):
    """A value of `Duplicates` whose message has another task or topic than the duplicate."""


class OtherGroupId(str):
    """A value of `Duplicates` whose message has the same task or topic, but another group."""


_ID_CLASSES = {"task": OtherTaskId, "group": OtherGroupId}


def publish(
    prefix: str,
    envelopes: Sequence[Envelope],
    *,
    publisher: str,
    sequence: int,
    arrival: str = "fair",
    max_group_depth: int = 0,
    route: Sequence[str] = (),
) -> ScriptCall[Duplicates]:
    """Publish messages atomically. The result identifies the duplicates that were skipped.

    Retrying with the same publisher and sequence number has no further effect.

    Raises:
        InvalidMessage: If a message has an empty group.
        DedupConflict: On decoding, if a dedup key was already used with different content.
        GroupFull: On decoding, if a group would exceed `max_group_depth`.
    """
    groups = {envelope.group for envelope in envelopes}
    if "" in groups:
        raise InvalidMessage("group must not be empty")
    # The faster `publish` script supports neither depth limits, options nor task records.
    if max_group_depth or any(item.options is not None or item.result_ms for item in envelopes):
        header = (publisher, sequence, arrival, max_group_depth, len(envelopes))
        return _publish_with_options(prefix, envelopes, header, max_group_depth, route)
    validate_batch_size(envelopes, MAX_MESSAGES_PER_CALL, "messages")
    groups_are_distinct = len(groups) == len(envelopes)
    ordered = envelopes if groups_are_distinct else _order_by_group(envelopes)
    tiers = ""  # One digit per group.
    previous_group = ""
    arguments: list[Argument] = [publisher, sequence, arrival, tiers]
    for envelope in ordered:
        message_id, group, tier, body = envelope[:4]
        if group == previous_group:
            arguments += ("", message_id, body)  # An empty name repeats the previous group.
        else:
            arguments += (group, message_id, body)
            tiers += TIER_DIGITS[tier]
            previous_group = group
    arguments[_TIERS_ARGUMENT] = tiers
    return ScriptCall(
        "publish",
        prefix,
        arguments,
        lambda _: {},  # Without dedup keys, there are no duplicates.
        repeatable=True,
        route=route,
        confirmed=True,
        has_sequence_number=True,
    )


def consume_sequence_number(rejected: ScriptCall[Any]) -> ScriptCall[bool]:
    """Prevent a publish call that may still be in transit from taking effect later.

    This is needed when a publish call gets no reply and the server then rejects its retry. An empty
    publish is sent with the same sequence number, so that the server ignores the original call if
    it arrives. The result is False if the original has already stored its messages.

    The empty publish must not be retried. A retry would find the sequence number already used, and
    wrongly conclude that the original call had arrived.
    """
    publisher, sequence = rejected.arguments[:2]
    arrival = "fair"
    tiers = ""
    return ScriptCall(
        "publish",
        rejected.prefix,
        [publisher, sequence, arrival, tiers],
        lambda reply: bool(reply[0] == b"ok"),
        repeatable=False,
        confirmed=True,
    )


class RelayResult(NamedTuple):
    """The result of publishing outbox rows. Messages are identified by their index in the call."""

    is_late: bool
    """Whether the call was rejected because the rows must be read again."""
    now_ms: int = 0
    """The server time."""
    duplicates: Mapping[int, str] = MappingProxyType({})
    full: Collection[int] = ()
    """Messages that stay in the outbox because their groups are full."""
    conflicts: Mapping[int, str] = MappingProxyType({})
    """Maps each message whose dedup key was used for different content to the original's id."""
    kept: Sequence[tuple[int, int]] = ()
    """For a durable queue, each message's position and due time.

    A row that can't be kept has NOT_STORED, BROKEN or OUTDATED in place of a position.
    """
    known: Collection[int] = ()
    """For a durable queue, the messages that the shard already had."""
    may_leave: bool = False
    """Whether the rows may stay in the outbox table, instead of becoming kept rows at once."""


def publish_rows(
    prefix: str,
    envelopes: Sequence[Envelope],
    *,
    database: str,
    read_ms: int,
    committed_ms: Mapping[str, int] | None = None,
    deleted: Iterable[str] = (),
    call_id: str = "",
    required_call_id: str = "",
    get_tail: Callable[[str], str] | None = None,
    predecessors: Mapping[str, Sequence[str]] | None = None,
    arrival: str = "fair",
    max_group_depth: int = 0,
    route: Sequence[str] = (),
) -> ScriptCall[RelayResult]:
    """Publish outbox rows, skipping those that were already published.

    `read_ms` is the server time at which the rows were read. `deleted` lists the ids of previously
    sent messages whose rows have since been deleted. `committed_ms` maps each message id to its
    commit time on the server's clock. Without `committed_ms`, delays and other durations are
    measured from the current time.

    `call_id` is stored with the messages for a minute. The call is rejected as late if the shard
    doesn't have `required_call_id`.

    For a durable queue, `get_tail` returns "<id>:<position>" of a group's last kept row, or "".
    Passing `predecessors`, the ids of each group's earlier pending rows, asks to leave the rows
    pending.
    """
    # For the outbox, these two take the place of the publisher's name and sequence number.
    source = " ".join((f"@{database}", *deleted))
    freshness = f"{read_ms} {call_id} {required_call_id}" if call_id else read_ms
    arguments: list[Argument] = [source, freshness, arrival, max_group_depth, len(envelopes)]
    _append_messages(arguments, envelopes, committed_ms)
    if get_tail:
        arguments.append(_encode_tails(envelopes, get_tail, predecessors))
    return ScriptCall(
        "publish_with",
        prefix,
        arguments,
        _decode_relay_result,
        repeatable=True,
        route=route,
        fail_fast=True,  # The rows are safe in the outbox, so there is no need to await a failover.
        confirmed=get_tail is None,  # A durable queue restores the messages that a failover loses.
    )


class RelayElection(NamedTuple):
    """The reply to a worker's request to become the relay for an outbox."""

    now_ms: int
    is_elected: bool
    """Whether this worker is now the relay."""
    remembered: Sequence[str]
    """The ids of relayed messages. An id can be removed once its outbox row has been deleted."""
    is_durable: bool = False
    """Whether the shard has the ids of kept rows. Only the relay is told."""
    lease_ms: int = 0
    """The time until another worker's lease expires."""
    fingerprint: bytes = b""
    """Changes with a durable shard's tokens and controls. Empty if the relay may have work."""


def relay(
    prefix: str,
    database: str = "",
    worker: str = "",
    deleted: Sequence[str] = (),
    *,
    resign: bool = False,
) -> ScriptCall[RelayElection]:
    """Ask to become the worker that relays a database's outbox.

    `deleted` lists the ids of sent messages whose rows have been deleted. If `resign` is true, the
    worker stops being the relay instead. If `database` is empty, the call only reads the server
    time.
    """

    def decode(reply: Reply) -> RelayElection:
        now_ms, is_elected, ids, is_durable, lease_ms, fingerprint = reply
        remembered = [message_id.decode() for message_id in ids]
        return RelayElection(
            now_ms, bool(is_elected), remembered, bool(is_durable), lease_ms, fingerprint
        )

    arguments = (database, worker, " ".join(deleted), int(resign))
    return ScriptCall("relay", prefix, arguments, decode, repeatable=True, fail_fast=True)


def withdraw(
    prefix: str, group: str, message_id: str, database: str, *, operation: str = ""
) -> ScriptCall[bool]:
    """Prevent an outbox message from being published. The result is False if it is too late."""
    arguments = (encode_name(group), message_id, database, operation or new_id())
    return ScriptCall("withdraw", prefix, arguments, decode_success, repeatable=True)


def _order_by_group(envelopes: Iterable[Envelope]) -> Iterable[Envelope]:
    """Make each group's messages adjacent, keeping groups in order of first appearance."""
    by_group: dict[str, list[Envelope]] = {}
    for envelope in envelopes:
        by_group.setdefault(envelope.group, []).append(envelope)
    return itertools.chain.from_iterable(by_group.values())


def _publish_with_options(
    prefix: str,
    envelopes: Sequence[Envelope],
    header: Sequence[Argument],
    max_group_depth: int,
    route: Sequence[str],
) -> ScriptCall[Duplicates]:
    """Build a call of `publish_with`. `header` has the arguments that precede the messages."""
    arguments = [*header]
    _append_messages(arguments, envelopes)

    def decode(reply: Reply) -> Duplicates:
        status = reply[0]
        if status == b"conflict":
            _, index, original_id = reply
            options = envelopes[index].options or EnvelopeOptions()
            raise DedupConflict(options.dedup_key, original_id.decode(errors="replace"))
        if status == b"full":
            _, index, depth = reply
            raise GroupFull(envelopes[index].group, depth, max_group_depth)
        duplicates = reply[2]
        return _decode_duplicates(duplicates)

    return ScriptCall(
        "publish_with",
        prefix,
        arguments,
        decode,
        repeatable=True,
        route=route,
        confirmed=True,
        has_sequence_number=True,
    )


def _append_messages(
    arguments: list[Argument],
    envelopes: Sequence[Envelope],
    committed_ms: Mapping[str, int] | None = None,
) -> None:
    """Add each message's arguments. See parse_messages in lua/publish/_options.lua."""
    validate_batch_size(envelopes, MAX_MESSAGES_WITH_OPTIONS_PER_CALL, "messages")
    for envelope in envelopes:
        options = envelope.options or EnvelopeOptions()
        expires_ms = "" if options.expires_ms is None else options.expires_ms
        metadata = f"{envelope.id} {envelope.tier} {expires_ms} {options.due} {options.hold:d}"
        if committed_ms:
            metadata += f" {committed_ms[envelope.id]}"
        if envelope.result_ms:
            metadata += f" r{envelope.result_ms}"
        if envelope.needs_link:
            metadata += " l"
        if envelope.former_digest:
            metadata += f" ={envelope.former_digest}"
        if envelope.retention_ms:
            metadata += f" k{envelope.retention_ms}"
        arguments += (envelope.group, metadata, envelope.body)
        arguments += (
            options.dedup_key,
            "" if options.dedup_ms is None else options.dedup_ms,
            options.digest,
            "" if options.width is None else options.width,
        )


def _encode_tails(
    envelopes: Sequence[Envelope],
    get_tail: Callable[[str], str],
    predecessors: Mapping[str, Sequence[str]] | None,
) -> str:
    """Encode what must precede a durable send. See verify_tails in lua/durable/_sending.lua."""
    # A group is identified by the index of its last message in the call.
    indexes = {envelope.group: index for index, envelope in enumerate(envelopes)}
    items = []
    for group, index in indexes.items():
        tail = get_tail(group)
        if tail:
            items.append(f"{index}:{tail}")
    if predecessors is not None:
        items.insert(0, "?")  # Asks to leave the rows pending.
        for group in predecessors.keys() & indexes.keys():
            items += (f"{indexes[group]}+{message_id}" for message_id in predecessors[group])
    return " ".join(items)


def _decode_relay_result(reply: Reply) -> RelayResult:
    if reply[0] == b"late":
        return RelayResult(is_late=True)
    _status, _claimable, duplicates, now_ms, full, conflicts, *durable_fields = reply
    kept, known, may_leave = durable_fields or ((), (), False)
    positions = kept[::2]
    due_times_ms = kept[1::2]
    return RelayResult(
        is_late=False,
        now_ms=now_ms,
        duplicates=_decode_duplicates(duplicates),
        full=full,
        conflicts=_decode_duplicates(conflicts),
        kept=list(zip(positions, due_times_ms, strict=True)),
        known=known,
        may_leave=bool(may_leave),
    )


def _decode_duplicates(pairs: Reply) -> Duplicates:
    duplicates = {}
    for index, original in zip(pairs[::2], pairs[1::2], strict=True):
        original_id, _, difference = original.decode(errors="surrogateescape").partition(" ")
        duplicates[index] = _ID_CLASSES.get(difference, str)(original_id)
    return duplicates
