"""Detailed views of individual groups, messages and dead letters."""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.core.calls import pairs_to_dict
from groupqueue.core.codec import Codec, Content
from groupqueue.core.display_names import get_name
from groupqueue.core.inspection.dead_letter_ids import (
    NO_ENTRY,
    entry_sort_key,
    parse_cutoff,
    split_entry,
)
from groupqueue.core.inspection.group_status import describe_abandoned_delivery, describe_state
from groupqueue.core.inspection.snapshot import (
    GroupState,
    GroupView,
    WorkerView,
    decode_group,
    decode_int,
    decode_stop,
    decode_text,
    decode_worker,
    heartbeat_age_seconds,
)
from groupqueue.core.messages import from_epoch_ms, split_element
from groupqueue.core.validators import validate_string
from groupqueue.exceptions import CorruptMessage, InvalidArgument

MILLISECOND = datetime.timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredMessage:
    """A message as stored in the queue.

    Attributes:
        id: The message's id.
        topic: The topic, or an empty string if the body cannot be decoded.
        payload: The decoded payload.
        headers: Metadata published with the message.
        published_at: When the message was published.
        size_bytes: Size of the encoded body.
    """

    id: str
    topic: str
    payload: Any = field(repr=False)
    headers: Mapping[str, Any] = field(repr=False)
    published_at: datetime.datetime
    size_bytes: int

    @property
    def name(self) -> str:
        """A task's dotted path, otherwise the topic."""
        return get_name(self.topic, self.payload)


@accept_old_names
class MessagePage(NamedTuple):
    """A page of a group's messages, returned by `Queue.peek()`.

    Attributes:
        depth: Total number of messages in the group.
        messages: The messages on this page, in delivery order.
    """

    depth: int
    messages: tuple[StoredMessage, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """A message that was removed from its group without being handled successfully.

    Attributes:
        entry: The id to use when redriving or dropping this dead letter. The id starts with the
            time at which the entry was added to its shard, in epoch milliseconds. On a sharded
            queue, it ends with `@<shard>`.
        group: The group that the message belonged to.
        tier: The group's priority tier at the time.
        reason: Why it was dead-lettered, such as "max_attempts".
        error: The last error message.
        deliveries: Number of times it was delivered.
        failures: Number of failed attempts.
        died_at: When it was dead-lettered.
        message: The original message.
        traceback: The end of the last traceback. Empty if no exception was raised, or if the queue
            already had too many dead letters to store another traceback.
        redriven: Number of times it has been redriven.
        first_died_at: When it was first dead-lettered, or None if it has never been redriven.
    """

    entry: str
    group: str
    tier: int
    reason: str
    error: str
    deliveries: int
    failures: int
    died_at: datetime.datetime
    message: StoredMessage
    traceback: str = field(default="", repr=False)
    redriven: int = 0
    first_died_at: datetime.datetime | None = None

    @property
    def entered_at(self) -> datetime.datetime:
        """When the entry id was assigned.

        This is later than `died_at` if resharding moved the entry to another shard.
        """
        return from_epoch_ms(entry_sort_key(self.entry)[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Scheduled:
    """A message that is not due yet.

    Attributes:
        id: The message's id.
        group: The message's group.
        due_at: When the message becomes due.
        is_held: Whether it was published with `hold`, which adds it to its group immediately.
        message: The message, or None if `is_held` is true. Use `Queue.peek()` to read a held
            message.
    """

    id: str
    group: str
    due_at: datetime.datetime
    is_held: bool
    message: StoredMessage | None


@accept_old_names
class ScheduledPage(NamedTuple):
    """A page of scheduled messages.

    Attributes:
        total: Total number of scheduled messages in the queue.
        messages: The messages on this page, ordered by due time.
    """

    total: int
    messages: tuple[Scheduled, ...]


@accept_old_names
class DeadLetterPage(NamedTuple):
    """A page of dead letters, returned by `Queue.dead_letters()`.

    Attributes:
        total: Total number of dead letters in the queue, regardless of the filter.
        letters: The dead letters on this page, newest first.
    """

    total: int
    letters: tuple[DeadLetter, ...]

    @property
    def until(self) -> datetime.datetime | None:
        """A value for `DeadLetterFilter.until` that excludes anything newer than this page."""
        newest = max((letter.entered_at for letter in self.letters), default=None)
        return newest and newest + MILLISECOND


def contains_text(text: str, substring: str | None) -> bool:
    """Return whether text contains a substring, ignoring case and differences in whitespace."""
    return substring is None or _normalize(substring) in _normalize(text)


def _normalize(text: str) -> str:
    return " ".join(text.split()).casefold()


def validate_filter_type(selection: object, filter_class: type) -> None:
    """Raise InvalidArgument unless `selection` is an instance of `filter_class`."""
    if not isinstance(selection, filter_class):
        example = f"{filter_class.__name__}(topic='orders.paid')"
        raise InvalidArgument(f"expected a filter such as {example}, got {selection!r}")


def validate_filter_fields(selection: object) -> None:
    """Raise InvalidArgument if a filter has an invalid field."""
    for name in ("group", "topic", "reason", "error", "error_kind", "origin", "cutoff"):
        value = getattr(selection, name, None)
        if value is not None:
            validate_string(name, value)
        if name == "error" and value is not None and not value.strip():  # Would match everything.
            raise InvalidArgument("error must not be empty; omit it to match any error")
    for name in ("since", "until"):
        value = getattr(selection, name)
        if value is not None and getattr(value, "tzinfo", None) is None:
            raise InvalidArgument(f"{name} must be an aware datetime, got {value!r}")


@accept_old_names
@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterFilter:
    """Criteria for selecting dead letters. An empty filter matches all of them.

    Attributes:
        entries: Entry ids to match.
        group: Exact group name.
        topic: Exact topic, or a task's dotted path.
        reason: Exact reason, such as "max_attempts".
        error: Case-insensitive substring of the error message.
        since: Match messages dead-lettered at or after this aware datetime.
        until: Match messages dead-lettered before this aware datetime.
        cutoff: A cutoff from `Queue.newest_entries()`. Excludes later dead letters.

    Raises:
        InvalidArgument: If a field has the wrong type, `error` is blank or a datetime is naive.

    Example::

        get_queue().redrive(DeadLetterFilter(topic="orders.paid", error="timeout"))
    """

    entries: Collection[str] = ()
    group: str | None = None
    topic: str | None = None
    reason: str | None = None
    error: str | None = None
    since: datetime.datetime | None = None
    until: datetime.datetime | None = None
    cutoff: str | None = None

    def __post_init__(self) -> None:
        validate_filter_fields(self)
        if self.cutoff is not None:
            parse_cutoff(self.cutoff)

    def refuse_bare_entries(self, shards: int) -> None:
        """Raise InvalidArgument if the queue is sharded and an entry id has no shard suffix.

        :meta private:
        """
        for entry in self.entries if shards > 1 else ():
            if split_entry(entry)[1] == entry:
                raise InvalidArgument(
                    f"the queue has {shards} shards, so entry ids need a shard suffix, such as"
                    f" {entry}@0"
                )

    def in_shard(self, shard: int) -> DeadLetterFilter:
        """Return a copy for one shard, with that shard's local entry ids.

        :meta private:
        """
        local_ids = [
            entry for entry_shard, entry in map(split_entry, self.entries) if entry_shard == shard
        ]
        return replace(
            self,
            entries=(local_ids or [NO_ENTRY]) if self.entries else (),
            cutoff=self.cutoff and parse_cutoff(self.cutoff).get(shard, NO_ENTRY),
        )

    def lets_through(self, dead_letter: DeadLetter) -> bool:
        """Return whether a dead letter matches this filter.

        :meta private:
        """
        return (
            (not self.entries or dead_letter.entry in self.entries)
            and self.group in (None, dead_letter.group)
            and self.topic in (None, dead_letter.message.topic, dead_letter.message.name)
            and self.reason in (None, dead_letter.reason)
            and contains_text(dead_letter.error, self.error)
            and (self.since is None or self.since <= dead_letter.died_at)
            and (self.until is None or dead_letter.died_at < self.until)
            and (
                self.cutoff is None
                or entry_sort_key(dead_letter.entry) <= entry_sort_key(self.cutoff)
            )
        )

    def before(self, moment_: datetime.datetime | None) -> DeadLetterFilter:
        """Return a copy that excludes messages dead-lettered at or after the given time.

        :meta private:
        """
        return replace(self, until=min(filter(None, (self.until, moment_)), default=None))

    @property
    def is_about_time(self) -> bool:
        """Whether the filter selects dead letters by time alone.

        :meta private:
        """
        return not self.entries and {self.group, self.topic, self.reason, self.error} == {None}

    def stretches(self, *, newest_first: bool) -> list[tuple[str, str]]:
        """Return the (first, last) entry id ranges to scan, in reading order.

        :meta private:
        """
        if self.entries:
            entries = sorted(set(self.entries), key=entry_sort_key, reverse=newest_first)
            return [(entry, entry) for entry in entries]
        oldest = "-" if self.since is None else f"{_to_epoch_ms(self.since)}-0"
        newest = (self.cutoff or "+") if self.until is None else _exclusive_end(self.until)
        return [(newest, oldest) if newest_first else (oldest, newest)]


ALL_DEAD_LETTERS = DeadLetterFilter()


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """A group's state and the reason for it, returned by `Queue.explain()`.

    Attributes:
        group: The group's details.
        state: As in `GroupView`, or "empty" if the group has no messages and is neither paused nor
            halted.
        reason: A human-readable explanation of the state.
        groups_ahead: Number of due groups, in any tier, that have waited longer. 0 unless the group
            is due.
        groups_above: Number of due groups in higher tiers. 0 unless the group is due.
        leased_since: When the current lease began, if there is one.
        holder: The lease holder's `WorkerView.fields`. Empty if the group isn't leased.
        stopped_since: When the queue was stopped, or None if it is running.
        stopped_reason: The reason given for stopping the queue.
        failed_at: When the head last failed, or None if no failure details were recorded.
        traceback: The end of the traceback of the last failure.
        abandoned: Workers still handling a delivery whose lease has ended, for example after
            `Queue.release()`. Their results will be rejected. Each worker's `running` attribute
            lists only that delivery.
        shard: The group's shard, or None if the queue isn't sharded.
        cutoff: A value for `Queue.purge(cutoff=…)` that excludes messages added later.
        last_token: The shard's latest fencing token. Later leases have greater tokens.
        halted_id: The id of the halted head, or of a concurrent group's first halted message.
    """

    group: GroupView
    state: GroupState | Literal["empty"]
    reason: str
    groups_ahead: int
    groups_above: int
    leased_since: datetime.datetime | None
    holder: Mapping[str, str]
    stopped_since: datetime.datetime | None
    stopped_reason: str
    failed_at: datetime.datetime | None = None
    traceback: str = field(default="", repr=False)
    abandoned: tuple[WorkerView, ...] = ()
    shard: int | None = None
    cutoff: str = ""
    last_token: int = 0
    halted_id: str = ""


def peek_decoder(codec: Codec) -> Callable[[Any], MessagePage]:
    """Return a decoder for `peek` replies."""
    return lambda reply: MessagePage(
        reply[0], tuple(decode_message(element, codec) for element in reply[1])
    )


def dead_letters_decoder(codec: Codec) -> Callable[[Any], DeadLetterPage]:
    """Return a decoder for `letters` replies."""
    return lambda reply: DeadLetterPage(
        reply[0], tuple(_decode_dead_letter(entry, pairs, codec) for entry, pairs in reply[1])
    )


def agenda_decoder(codec: Codec) -> Callable[[Any], ScheduledPage]:
    """Return a decoder for `agenda` replies."""
    return lambda reply: ScheduledPage(
        reply[0], tuple(decode_scheduled(row, codec) for row in reply[1])
    )


def decode_explanation(reply: Any, shard: int | None = None, registry: Any = None) -> Explanation:
    """Decode an `explain` reply.

    `registry` is the reply from shard 0, which contains the workers' heartbeats.
    """
    fields = pairs_to_dict(reply)
    now_ms, queue_free_us = fields["now_ms"], fields["queue_free_us"]
    view = decode_group(fields["group"], now_ms)
    workers = {
        worker.id: worker for worker in (decode_worker(row, now_ms) for row in fields["at_it"])
    }
    if registry:
        registry_fields = pairs_to_dict(registry)
        heartbeat_age = heartbeat_age_seconds(
            registry_fields["heard_ms"], registry_fields["now_ms"]
        )
        view, fields["holder"] = (
            replace(view, holder_silent_seconds=heartbeat_age),
            registry_fields["holder"],
        )
        # Only the lease holder keeps its entry on the group's shard current. Prefer that entry,
        # since its timestamps need no clock adjustment.
        workers = {name: worker for name, worker in workers.items() if name == view.holder}
        workers |= {
            worker.id: worker
            for worker in _decode_remote_workers(registry_fields, now_ms)
            if worker.id != view.holder
        }
    details_ms = decode_int(fields["details"].partition(b" ")[0])
    stopped_since, stopped_reason = decode_stop(fields["stopped"])
    reason = describe_state(view)
    if fields["doomed"]:
        count, _, head_id = decode_text(fields["doomed"]).partition(" ")
        reason += (
            f"; {count} of the group's messages will be dead-lettered along with message {head_id}"
        )
    if stopped_since is not None:
        suffix = f": {stopped_reason}" if stopped_reason else ""
        scope = "the queue" if shard is None else "its shard"
        reason = f"{reason}; {scope} is stopped{suffix}"
    elif view.state == "due" and decode_int(queue_free_us) > now_ms * 1000:
        wait_seconds = int(queue_free_us) / 1_000_000 - now_ms / 1000
        reason += (
            f"; the queue's rate limit blocks deliveries for another {wait_seconds:.1f} seconds"
        )
    abandoned = tuple(_find_abandoned(workers.values(), view, details_ms))
    reason += "".join(map(describe_abandoned_delivery, abandoned))
    return Explanation(
        group=view,
        state=_get_state(view),
        reason=reason,
        groups_ahead=fields["ahead"],
        groups_above=fields["above"],
        # A fencing token is approximately the server time of the claim, in microseconds.
        leased_since=None if view.token is None else from_epoch_ms(view.token // 1000),
        holder={
            name: decode_text(value) for name, value in pairs_to_dict(fields["holder"]).items()
        },
        stopped_since=stopped_since,
        stopped_reason=stopped_reason,
        failed_at=from_epoch_ms(details_ms) if details_ms else None,
        traceback=decode_text(fields["details"].partition(b"\n")[2]),
        abandoned=abandoned,
        shard=shard,
        cutoff=decode_text(fields.get("cutoff", b"")),
        last_token=decode_int(fields.get("last_token")),
        halted_id=decode_text(fields.get("halted_id", b""))
        or (view.head_id if view.state == "halted" else ""),
    )


def _decode_remote_workers(fields: Mapping[str, Any], now_ms: int) -> Iterator[WorkerView]:
    """Decode workers from another shard's reply, adjusting timestamps to this shard's clock."""
    clock_offset = (now_ms - fields["now_ms"]) * MILLISECOND
    for worker in (decode_worker(row, fields["now_ms"]) for row in fields["at_it"]):
        running = tuple(
            replace(delivery, since=delivery.since + clock_offset) for delivery in worker.running
        )
        yield replace(worker, seen_at=worker.seen_at + clock_offset, running=running)


def _find_abandoned(
    workers: Iterable[WorkerView], view: GroupView, failed_ms: int
) -> Iterator[WorkerView]:
    """Yield the workers that are still handling one of the group's messages without a lease.

    Such a delivery is recognised by having started before the group's latest state change.
    """
    ended_at = [from_epoch_ms(view.token // 1000)] if view.token else [from_epoch_ms(failed_ms)]
    if view.state == "due" and view.due_at:
        ended_at.append(view.due_at)
    for worker in workers:
        running = tuple(
            delivery
            for delivery in worker.running
            # Allow for drift between the worker's clock and the server's.
            if delivery.group == view.group
            and delivery.since + 0.001 * (worker.seen_at - delivery.since) + MILLISECOND
            < max(ended_at)
        )
        # An older heartbeat may describe a delivery that has since finished.
        if running and not view.width and worker.seen_at >= max(ended_at):
            yield replace(worker, running=running)


def decode_message(element: bytes, codec: Codec) -> StoredMessage:
    """Decode an element of a group's list. A corrupt message gets an empty topic."""
    message_id, published_ms, _, body = split_element(element)
    try:
        content = codec.decode(body)
    except CorruptMessage:
        content = Content("", None, {})
    return StoredMessage(
        id=message_id,
        topic=content.topic,
        payload=content.payload,
        headers=content.headers,
        published_at=from_epoch_ms(published_ms),
        size_bytes=len(body),
    )


def decode_scheduled(row: list[bytes], codec: Codec) -> Scheduled:
    """Decode a row of the `agenda` script."""
    message_id, due, record = row
    is_held = record.startswith(b"H")
    # A malformed record is shown as a corrupt message.
    group_end = 10 + (int(record[6:10]) if record[6:10].isdigit() else 0)
    return Scheduled(
        id=decode_text(message_id),
        group=(record[1:] if is_held else record[10:group_end]).decode(errors="surrogateescape"),
        due_at=from_epoch_ms(float(due)),
        is_held=is_held,
        message=None if is_held else decode_message(record[group_end:], codec),
    )


def _decode_dead_letter(entry: bytes, pairs: list[bytes], codec: Codec) -> DeadLetter:
    # Tolerate missing fields, since another client may have written the entry.
    fields = dict(zip(pairs[::2], pairs[1::2], strict=True))
    entry_id = decode_text(entry)
    redriven, _, first_ms = fields.get(b"redriven", b"").partition(b" ")
    return DeadLetter(
        entry=entry_id,
        group=fields.get(b"group", b"").decode(errors="surrogateescape"),
        tier=decode_int(fields.get(b"tier")),
        reason=decode_text(fields.get(b"reason", b"")),
        error=decode_text(fields.get(b"error", b"")),
        deliveries=decode_int(fields.get(b"deliveries")),
        failures=decode_int(fields.get(b"failures")),
        died_at=from_epoch_ms(decode_int(fields.get(b"died")) or entry_sort_key(entry_id)[0]),
        message=decode_message(fields.get(b"element", b""), codec),
        traceback=decode_text(fields.get(b"traceback", b"")),
        redriven=decode_int(redriven),
        first_died_at=from_epoch_ms(decode_int(first_ms)) if decode_int(first_ms) else None,
    )


def _exclusive_end(until: datetime.datetime) -> str:
    """Return an XRANGE end bound that excludes `until`.

    0-0 needs special handling, because Redis rejects it as an exclusive end.
    """
    milliseconds = _to_epoch_ms(until)
    return f"({milliseconds}-0" if milliseconds else "0-0"


def _to_epoch_ms(when: datetime.datetime) -> int:
    return max(0, math.ceil(when.timestamp() * 1000))


def _get_state(view: GroupView) -> GroupState | Literal["empty"]:
    if view.held_since is not None:
        return view.state
    if view.in_flight:
        return "leased"
    return view.state if view.depth or view.started else "empty"
