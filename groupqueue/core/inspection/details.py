"""What is shown of single groups, messages and dead letters, as named values?"""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from groupqueue.core.calls import pairs_to_dict, validate_string
from groupqueue.core.codec import Codec, Content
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
from groupqueue.exceptions import CorruptMessage, InvalidArgument

MILLISECOND = datetime.timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredMessage:
    """One message as it is stored in the queue."""

    id: str
    topic: str
    """Empty when the stored bytes cannot be decoded."""
    payload: Any = field(repr=False)
    headers: Mapping[str, Any] = field(repr=False)
    published_at: datetime.datetime
    size_bytes: int


class Peeked(NamedTuple):
    """A page of a group's messages."""

    depth: int
    """How many messages the group has in all."""
    messages: tuple[StoredMessage, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """A message that was set aside, with its reason, error and counters."""

    entry: str
    """The entry id, by which it can be redriven or dropped. It begins with the epoch ms at which
    the message was set aside, or came to its shard. With several shards it ends with "@<shard>"."""
    group: str
    tier: int
    reason: str
    error: str
    deliveries: int
    failures: int
    died_at: datetime.datetime
    message: StoredMessage
    traceback: str = field(default="", repr=False)
    """The end of the traceback; empty if no code has raised anything, and for very many letters."""
    redriven: int = 0
    """How often it was put back before."""
    first_died_at: datetime.datetime | None = None
    """When it was set aside for the first time, if it was redriven since."""

    @property
    def entered_at(self) -> datetime.datetime:
        """When it got its entry id: later than `died_at` if it has come from another shard."""
        return from_epoch_ms(entry_sort_key(self.entry)[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Scheduled:
    """A message that is not due yet."""

    id: str
    group: str
    due_at: datetime.datetime
    is_held: bool
    """Whether it was published with `hold`: it is in its group already, which waits for it."""
    message: StoredMessage | None
    """None if it was published with `hold`: `peek` shows it in its group."""


class Agenda(NamedTuple):
    """A page of the scheduled messages."""

    total: int
    """How many there are in all."""
    messages: tuple[Scheduled, ...]


class Letters(NamedTuple):
    """A page of the dead letters."""

    total: int
    """How many there are in all."""
    letters: tuple[DeadLetter, ...]

    @property
    def until(self) -> datetime.datetime | None:
        """The moment behind the newest of them, for a filter that leaves out what dies later."""
        newest = max((letter.entered_at for letter in self.letters), default=None)
        return newest and newest + MILLISECOND


def contains_text(text: str, part: str | None) -> bool:
    """Say whether a text has a part, in any case, and with spaces for line ends as tables have."""
    return part is None or _searched(part) in _searched(text)


def _searched(text: str) -> str:
    return " ".join(text.split()).casefold()


def validate_filter_type(wanted: object, kind: type) -> None:
    """Raise InvalidArgument for anything but a filter of this kind."""
    if not isinstance(wanted, kind):
        example = f"{kind.__name__}(topic='orders.paid')"
        raise InvalidArgument(f"select by a filter such as {example}, not by {wanted!r}")


def validate_filter_fields(wanted: object) -> None:
    """Raise InvalidArgument for a field that a filter cannot go by."""
    for name in ("group", "topic", "reason", "error", "error_kind", "upto"):
        value = getattr(wanted, name, None)
        if value is not None:
            validate_string(value, name)
        if name == "error" and value is not None and not value.strip():  # It is in every error.
            raise InvalidArgument("error must not be empty: leave it out to select all")
    for name in ("since", "until"):
        value = getattr(wanted, name)
        if value is not None and getattr(value, "tzinfo", None) is None:
            raise InvalidArgument(f"{name} must be an aware datetime, not {value!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterFilter:
    """Selects dead letters; a field that is left out selects all."""

    entries: Collection[str] = ()
    group: str | None = None
    topic: str | None = None
    reason: str | None = None
    error: str | None = None
    """A part of the error's text, in any case."""
    since: datetime.datetime | None = None
    """Set aside at or after this moment; aware."""
    until: datetime.datetime | None = None
    """Set aside before this moment; aware."""
    upto: str | None = None
    """No later than these entry ids, one for each shard, as `Queue.newest_entries` returns them."""

    def __post_init__(self) -> None:
        validate_filter_fields(self)
        if self.upto is not None:
            parse_cutoff(self.upto)

    def refuse_bare_entries(self, shards: int) -> None:
        """Raise InvalidArgument for an entry id that several shards may have."""
        for entry in self.entries if shards > 1 else ():
            if split_entry(entry)[1] == entry:
                raise InvalidArgument(
                    f"the queue has {shards} shards, so an entry id names one, as {entry}@0 does"
                )

    def in_shard(self, shard: int) -> LetterFilter:
        """Return the filter for one shard, with entry ids as that shard has them."""
        own = [entry for named, entry in map(split_entry, self.entries) if named == shard]
        return replace(
            self,
            entries=(own or [NO_ENTRY]) if self.entries else (),
            upto=self.upto and parse_cutoff(self.upto).get(shard, NO_ENTRY),
        )

    def lets_through(
        self, dead_letter: DeadLetter | None = None, *, letter: DeadLetter | None = None
    ) -> bool:
        """Return whether a dead letter matches. `letter` is an alias of `dead_letter`."""
        if dead_letter is None:
            dead_letter, letter = letter, None
        if dead_letter is None or letter is not None:
            raise TypeError("lets_through() takes exactly one dead letter")
        return (
            (not self.entries or dead_letter.entry in self.entries)
            and self.group in (None, dead_letter.group)
            and self.topic in (None, dead_letter.message.topic)
            and self.reason in (None, dead_letter.reason)
            and contains_text(dead_letter.error, self.error)
            and (self.since is None or self.since <= dead_letter.died_at)
            and (self.until is None or dead_letter.died_at < self.until)
            and (
                self.upto is None or entry_sort_key(dead_letter.entry) <= entry_sort_key(self.upto)
            )
        )

    def before(self, moment_: datetime.datetime | None) -> LetterFilter:
        """Return the same filter, but without what was set aside at or after a moment."""
        return replace(self, until=min(filter(None, (self.until, moment_)), default=None))

    @property
    def is_about_time(self) -> bool:
        """Whether it selects by time alone."""
        return not self.entries and {self.group, self.topic, self.reason, self.error} == {None}

    def stretches(self, *, newest_first: bool) -> list[tuple[str, str]]:
        """Return the first and last entry id of each stretch to read, in reading order."""
        if self.entries:
            entries = sorted(set(self.entries), key=entry_sort_key, reverse=newest_first)
            return [(entry, entry) for entry in entries]
        oldest = "-" if self.since is None else f"{_milliseconds(self.since)}-0"
        newest = (self.upto or "+") if self.until is None else _before(self.until)
        return [(newest, oldest) if newest_first else (oldest, newest)]


ALL_DEAD_LETTERS = LetterFilter()


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """A group's state and the reason for it."""

    group: GroupView
    state: GroupState | Literal["empty"]
    """The group's state; "empty" if it has no messages and is neither paused nor halted."""
    reason: str
    """The reason for the state, in one sentence."""
    groups_ahead: int
    """Due groups that have waited longer, in all tiers; 0 unless the group is due."""
    groups_above: int
    """Due groups in higher tiers; 0 unless the group is due."""
    leased_since: datetime.datetime | None
    holder: Mapping[str, str]
    """How the worker with the lease describes itself: host, pid, name…; empty without a lease."""
    stopped_since: datetime.datetime | None
    """Since when the whole queue is stopped; None while it is not."""
    stopped_reason: str
    failed_at: datetime.datetime | None = None
    """When the head failed last; None if it has not, or no worker has told more than the error."""
    traceback: str = field(default="", repr=False)
    """The end of the traceback of that failure."""
    abandoned: tuple[WorkerView, ...] = ()
    """Workers that are still at a delivery whose lease has ended, as after `release`: its result is
    to be refused. `running` has that delivery alone."""
    shard: int | None = None
    """The shard that has the group; None if the queue has only one."""


def peek_decoder(codec: Codec) -> Callable[[Any], Peeked]:
    """Return the decoder of a `peek` reply."""
    return lambda reply: Peeked(
        reply[0], tuple(decode_message(element, codec) for element in reply[1])
    )


def dead_letters_decoder(codec: Codec) -> Callable[[Any], Letters]:
    """Return the decoder of a `letters` reply."""
    return lambda reply: Letters(
        reply[0], tuple(_dead_letter(entry, pairs, codec) for entry, pairs in reply[1])
    )


def agenda_decoder(codec: Codec) -> Callable[[Any], Agenda]:
    """Return the decoder of an `agenda` reply."""
    return lambda reply: Agenda(reply[0], tuple(_scheduled(row, codec) for row in reply[1]))


def decode_explanation(reply: Any, shard: int | None = None, registry: Any = None) -> Explanation:
    """Decode an `explain` reply; `registry` is that of shard 0, which hears every heartbeat."""
    told = pairs_to_dict(reply)
    now_ms, queue_free_us = told["now_ms"], told["queue_free_us"]
    view = decode_group(told["group"], now_ms)
    workers = {each.id: each for each in (decode_worker(row, now_ms) for row in told["at_it"])}
    if registry:
        heard = pairs_to_dict(registry)
        silent = heartbeat_age_seconds(heard["heard_ms"], heard["now_ms"])
        view, told["holder"] = replace(view, holder_silent_seconds=silent), heard["holder"]
        # Only the holder keeps the group's shard up to date, and is judged by its exact clock.
        workers = {name: each for name, each in workers.items() if name == view.holder}
        workers |= {each.id: each for each in _by_clock(heard, now_ms) if each.id != view.holder}
    details_ms = decode_int(told["details"].partition(b" ")[0])
    stopped_since, stopped_reason = decode_stop(told["stopped"])
    reason = describe_state(view)
    if told["doomed"]:
        count, _, behind = decode_text(told["doomed"]).partition(" ")
        reason += f"; {count} of its messages are to be set aside with message {behind}"
    if stopped_since is not None:
        why = f": {stopped_reason}" if stopped_reason else ""
        what = "all of the queue" if shard is None else "its shard of the queue"
        reason = f"{reason}; {what} is stopped{why}"
    elif view.state == "due" and decode_int(queue_free_us) > now_ms * 1000:
        wait_seconds = int(queue_free_us) / 1_000_000 - now_ms / 1000
        reason += f"; the queue's rate lets no message go for another {wait_seconds:.1f} seconds"
    abandoned = tuple(_abandoned(workers.values(), view, details_ms))
    reason += "".join(map(describe_abandoned_delivery, abandoned))
    return Explanation(
        group=view,
        state=_state(view),
        reason=reason,
        groups_ahead=told["ahead"],
        groups_above=told["above"],
        # A fencing token is the server's clock in µs when the group was claimed, or a little more.
        leased_since=None if view.token is None else from_epoch_ms(view.token // 1000),
        holder={name: decode_text(value) for name, value in pairs_to_dict(told["holder"]).items()},
        stopped_since=stopped_since,
        stopped_reason=stopped_reason,
        failed_at=from_epoch_ms(details_ms) if details_ms else None,
        traceback=decode_text(told["details"].partition(b"\n")[2]),
        abandoned=abandoned,
        shard=shard,
    )


def _by_clock(told: Mapping[str, Any], now_ms: int) -> Iterator[WorkerView]:
    """Decode the workers of a reply, with their moments by the clock of another shard."""
    ahead = (now_ms - told["now_ms"]) * MILLISECOND
    for worker in (decode_worker(row, told["now_ms"]) for row in told["at_it"]):
        running = tuple(replace(each, since=each.since + ahead) for each in worker.running)
        yield replace(worker, seen_at=worker.seen_at + ahead, running=running)


def _abandoned(
    workers: Iterable[WorkerView], view: GroupView, failed_ms: int
) -> Iterator[WorkerView]:
    """Find workers that are at a delivery from before the group was claimed or due again."""
    ended_at = [from_epoch_ms(view.token // 1000)] if view.token else [from_epoch_ms(failed_ms)]
    if view.state == "due" and view.due_at:
        ended_at.append(view.due_at)
    for worker in workers:
        running = tuple(
            each
            for each in worker.running
            # Its clock and the server's may differ a little in how long that is.
            if each.group == view.group
            and each.since + 0.001 * (worker.seen_at - each.since) + MILLISECOND < max(ended_at)
        )
        # What it said before that moment may have ended with it.
        if running and not view.width and worker.seen_at >= max(ended_at):
            yield replace(worker, running=running)


def decode_message(element: bytes, codec: Codec) -> StoredMessage:
    """Decode an element of a group's list; bytes that cannot be decoded have no topic."""
    identifier, published_ms, _, body = split_element(element)
    try:
        content = codec.decode(body)
    except CorruptMessage:
        content = Content("", None, {})
    return StoredMessage(
        id=identifier,
        topic=content.topic,
        payload=content.payload,
        headers=content.headers,
        published_at=from_epoch_ms(published_ms),
        size_bytes=len(body),
    )


def _scheduled(row: list[bytes], codec: Codec) -> Scheduled:
    identifier, due, noted = row
    is_held = noted.startswith(b"H")
    # What another program wrote is shown as a message that cannot be decoded.
    ends_at = 10 + (int(noted[6:10]) if noted[6:10].isdigit() else 0)
    return Scheduled(
        id=decode_text(identifier),
        group=(noted[1:] if is_held else noted[10:ends_at]).decode(errors="surrogateescape"),
        due_at=from_epoch_ms(float(due)),
        is_held=is_held,
        message=None if is_held else decode_message(noted[ends_at:], codec),
    )


def _dead_letter(entry: bytes, pairs: list[bytes], codec: Codec) -> DeadLetter:
    # Another program may have written the entry: a missing field is shown empty.
    fields = dict(zip(pairs[::2], pairs[1::2], strict=True))
    identifier = decode_text(entry)
    redriven, _, first_ms = fields.get(b"redriven", b"").partition(b" ")
    return DeadLetter(
        entry=identifier,
        group=fields.get(b"group", b"").decode(errors="surrogateescape"),
        tier=decode_int(fields.get(b"tier")),
        reason=decode_text(fields.get(b"reason", b"")),
        error=decode_text(fields.get(b"error", b"")),
        deliveries=decode_int(fields.get(b"deliveries")),
        failures=decode_int(fields.get(b"failures")),
        died_at=from_epoch_ms(decode_int(fields.get(b"died")) or entry_sort_key(identifier)[0]),
        message=decode_message(fields.get(b"element", b""), codec),
        traceback=decode_text(fields.get(b"traceback", b"")),
        redriven=decode_int(redriven),
        first_died_at=from_epoch_ms(decode_int(first_ms)) if decode_int(first_ms) else None,
    )


def _before(until: datetime.datetime) -> str:
    """Return the end of a stretch that ends before a moment; no entry id is below 0-0."""
    milliseconds = _milliseconds(until)
    return f"({milliseconds}-0" if milliseconds else "0-0"


def _milliseconds(when: datetime.datetime) -> int:
    return max(0, math.ceil(when.timestamp() * 1000))


def _state(view: GroupView) -> GroupState | Literal["empty"]:
    if view.held_since is not None:
        return view.state
    if view.in_flight:
        return "leased"
    return view.state if view.depth or view.started else "empty"
