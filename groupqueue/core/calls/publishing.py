"""What do publishers ask of a shard?"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from groupqueue.core.calls.base import (
    Argument,
    Reply,
    ScriptCall,
    decode_status,
    decode_success,
    encode_name,
    validate_batch_size,
    validate_string,
)
from groupqueue.core.identifiers import new_id
from groupqueue.core.messages import Envelope, EnvelopeOptions
from groupqueue.exceptions import DedupConflict, GroupFull, InvalidMessage

MAX_MESSAGES_PER_CALL = 1000
MAX_MESSAGES_WITH_OPTIONS_PER_CALL = 500
TIER_DIGITS = "01234"
Duplicates = dict[int, str]
"""Which messages of a call were left out as duplicates: for each one's number in the call the id of
the message that was published first with the same dedup key."""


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
    """Store messages, all or none; the result names the duplicates left out.

    A repetition under the same publisher and sequence has no second effect. Raises
    DedupConflict and GroupFull, and InvalidMessage before anything is sent.
    """
    groups = {envelope.group for envelope in envelopes}
    if "" in groups:
        raise InvalidMessage("a message has an empty group")
    if max_group_depth or any(envelope.options is not None for envelope in envelopes):
        head = (publisher, sequence, arrival, max_group_depth, len(envelopes))
        return _publish_with(prefix, envelopes, head, route)
    validate_batch_size(envelopes, MAX_MESSAGES_PER_CALL, "messages")
    tiers, last = "", ""
    arguments: list[Argument] = [publisher, sequence, arrival, tiers]
    has_one_each = len(groups) == len(envelopes)
    for envelope in envelopes if has_one_each else _by_group(envelopes):
        identifier, group, tier, body = envelope[:4]
        if group == last:
            arguments += ("", identifier, body)
        else:
            arguments += (group, identifier, body)
            tiers += TIER_DIGITS[tier]
            last = group
    arguments[3] = tiers
    return ScriptCall("publish", prefix, arguments, lambda _: {}, repeatable=True, route=route)


def consume_sequence_number(refused: ScriptCall[Any]) -> ScriptCall[bool]:
    """Make sure that a publish which was sent twice and then refused stores nothing later.

    Its number is used up by an empty publish, so the first attempt has no effect if it still
    arrives. The result is False when that attempt had arrived before: the messages are stored.
    Not repeatable: a repetition would find the number used by this call itself.
    """
    numbered = refused.arguments[:2]
    return ScriptCall(
        "publish",
        refused.prefix,
        [*numbered, "fair", ""],
        lambda reply: bool(reply[0] == b"ok"),
        repeatable=False,
    )


def _by_group(envelopes: Iterable[Envelope]) -> Iterable[Envelope]:
    """Return the messages group by group, the groups in the order of their first message."""
    by_group: dict[str, list[Envelope]] = {}
    for envelope in envelopes:
        by_group.setdefault(envelope.group, []).append(envelope)
    return itertools.chain.from_iterable(by_group.values())


def _publish_with(
    prefix: str,
    envelopes: Sequence[Envelope],
    head: tuple[str, int, str, int, int],
    route: Sequence[str] = (),
    committed_ms: Mapping[str, int] | None = None,
) -> ScriptCall[Duplicates]:
    validate_batch_size(envelopes, MAX_MESSAGES_WITH_OPTIONS_PER_CALL, "messages")
    arguments: list[Argument] = [*head]
    for envelope in envelopes:
        options = envelope.options or EnvelopeOptions()
        expires_ms = "" if options.expires_ms is None else options.expires_ms
        terms = f"{envelope.id} {envelope.tier} {expires_ms} {options.due} {options.hold:d}"
        if committed_ms:
            terms += f" {committed_ms[envelope.id]}"
        arguments += (envelope.group, terms, envelope.body)
        arguments += (
            options.dedup_key,
            "" if options.dedup_ms is None else options.dedup_ms,
            options.digest,
            "" if options.width is None else options.width,
        )

    def decode(reply: Reply) -> Duplicates:
        word, number, rest = reply[0], reply[1], reply[2]
        if word == b"conflict":
            options = envelopes[number].options or EnvelopeOptions()
            raise DedupConflict(options.dedup_key, rest.decode(errors="replace"))
        if word == b"full":
            raise GroupFull(envelopes[number].group, rest, head[3])
        return _firsts(rest)

    return ScriptCall("publish_with", prefix, arguments, decode, repeatable=True, route=route)


def _firsts(pairs: Reply) -> Duplicates:
    firsts = zip(pairs[::2], pairs[1::2], strict=True)
    return {number: first.decode(errors="surrogateescape") for number, first in firsts}


class RelayResult(NamedTuple):
    """What became of messages from a database, by their numbers."""

    is_late: bool
    """Whether nothing was stored, as their rows were read too long ago."""
    now_ms: int = 0
    """The server's time."""
    duplicates: Mapping[int, str] = MappingProxyType({})
    full: Collection[int] = ()
    """Those that wait on, as their groups are full."""
    conflicts: Mapping[int, str] = MappingProxyType({})
    """Those whose dedup keys stand for other content; with the first ids."""


def publish_rows(
    prefix: str,
    envelopes: Sequence[Envelope],
    *,
    database: str,
    read_ms: int,
    committed_ms: Mapping[str, int] | None = None,
    deleted: Iterable[str] = (),
    arrival: str = "fair",
    max_group_depth: int = 0,
    route: Sequence[str] = (),
) -> ScriptCall[RelayResult]:
    """Store messages from a database, each once.

    Their rows were there at `read_ms` by the server's clock. `deleted` are earlier messages whose
    rows are deleted for good. `committed_ms` has each id's commit time by the server's clock;
    without it, durations count from now.
    """
    head = (" ".join((f"@{database}", *deleted)), read_ms, arrival, max_group_depth, len(envelopes))
    arguments = _publish_with(prefix, envelopes, head, committed_ms=committed_ms).arguments

    def decode(reply: Reply) -> RelayResult:
        if reply[0] == b"late":
            return RelayResult(True)
        _, _, duplicates, now_ms, full, conflicts = reply
        return RelayResult(False, now_ms, _firsts(duplicates), full, _firsts(conflicts))

    # Rows can wait for the end of a failover, and their sender need not.
    return ScriptCall(
        "publish_with", prefix, arguments, decode, repeatable=True, route=route, patient=False
    )


class RelayElection(NamedTuple):
    """What the server says to a worker that offers to send what waits in a database."""

    now_ms: int
    is_elected: bool
    """Whether this worker is to send it."""
    remembered: Sequence[str]
    """Messages that are remembered; those without rows can be forgotten."""


def relay(
    prefix: str,
    database: str = "",
    worker: str = "",
    deleted: Sequence[str] = (),
    *,
    resign: bool = False,
) -> ScriptCall[RelayElection]:
    """Offer to send what waits in a database, and name messages whose rows are deleted for good.

    Without a database it only tells the time. With `resign` the worker gives up the role.
    """

    def decode(reply: Reply) -> RelayElection:
        return RelayElection(reply[0], bool(reply[1]), [each.decode() for each in reply[2]])

    arguments = (database, worker, " ".join(deleted), int(resign))
    return ScriptCall("relay", prefix, arguments, decode, repeatable=True, patient=False)


def cancel(prefix: str, message_id: str, *, operation: str = "") -> ScriptCall[str]:
    """Take a scheduled message back; the result is the script's word, "ok" when it is done."""
    validate_string(message_id, "a message's id")
    arguments = (encode_name(message_id), operation or new_id())
    return ScriptCall("cancel", prefix, arguments, decode_status, repeatable=True)


def reschedule(prefix: str, message_id: str, due: str) -> ScriptCall[bool]:
    """Change when a scheduled message is due; False when it is not scheduled."""
    validate_string(message_id, "a message's id")
    return ScriptCall(
        "reschedule", prefix, (encode_name(message_id), due), decode_success, repeatable=True
    )
