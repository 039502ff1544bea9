"""Dead letters and the filters that select them."""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from groupqueue.common.compat import accept_old_names
from groupqueue.common.naive_times import to_aware
from groupqueue.core.codec import Codec
from groupqueue.core.inspection.dead_letter_ids import (
    NO_ENTRY,
    entry_sort_key,
    parse_cutoff,
    split_entry,
)
from groupqueue.core.inspection.error_kinds import (
    get_exception_class,
    get_shared_origin,
    normalize_error,
)
from groupqueue.core.inspection.snapshot import decode_int, decode_text
from groupqueue.core.inspection.stored_messages import StoredMessage, decode_message
from groupqueue.core.messages import MILLISECOND, from_epoch_ms
from groupqueue.core.validators import validate_string
from groupqueue.exceptions import InvalidArgument

_FOLLOWER_ERROR = b"queued behind failed message "  # See lua/dead_letters/_dead_letters.lua.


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
        traceback: The end of the last traceback. Empty if no exception was raised. If the shard
            already had 10,000 dead letters, only the origin's frame is stored.
        redriven: Number of times it has been redriven.
        first_died_at: When it was first dead-lettered, or None if it has never been redriven.
        origin: The exception class and the innermost line of the project's own code. For a
            timeout, the line at which the call hung.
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
    origin: str = ""
    _order: int = field(default=0, repr=False, compare=False)
    _cause_id: str = field(default="", repr=False, compare=False)

    @property
    def entered_at(self) -> datetime.datetime:
        """When the entry id was assigned.

        This is later than `died_at` if resharding moved the entry to another shard.
        """
        return from_epoch_ms(entry_sort_key(self.entry)[0])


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


def get_order(letter: DeadLetter) -> int:
    """Return a number that sorts the dead letters of a group into their original order."""
    return letter._order


def get_cause_id(letter: DeadLetter) -> str:
    """Return the id of the failed message behind which a follower was dead-lettered, or ""."""
    return letter._cause_id


def contains_text(text: str, substring: str | None) -> bool:
    """Return whether text contains a substring, ignoring case and differences in whitespace."""
    return substring is None or _normalize(substring) in _normalize(text)


def validate_filter_type(selection: object, filter_class: type) -> None:
    """Raise InvalidArgument unless `selection` is an instance of `filter_class`."""
    if not isinstance(selection, filter_class):
        example = f"{filter_class.__name__}(topic='orders.paid')"
        raise InvalidArgument(f"expected a filter such as {example}, got {selection!r}")


def validate_filter_fields(selection: object) -> None:
    """Raise InvalidArgument if a filter has an invalid field, and make its datetimes aware."""
    for name in ("group", "topic", "reason", "error", "error_kind", "origin", "cutoff"):
        value = getattr(selection, name, None)
        if value is not None:
            validate_string(name, value)
        if name == "error" and value is not None and not value.strip():  # Would match everything.
            raise InvalidArgument("error must not be empty; omit it to match any error")
    for name in ("since", "until"):
        value = getattr(selection, name)
        aware = to_aware(value)
        if value is not None and aware is None:
            raise InvalidArgument(f"{name} must be an aware datetime, got {value!r}")
        object.__setattr__(selection, name, aware)  # The filters are frozen.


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
        since: Match messages dead-lettered at or after this datetime.
        until: Match messages dead-lettered before this datetime.
        cutoff: A cutoff from `Queue.newest_entries()`. Excludes later dead letters.
        origin: Exact class and location of the error, as in `DeadLetter.origin`. A class alone,
            such as "KeyError", matches errors whose location is unknown, and an empty string
            those that have neither. "HandlerTimeout" matches all timeouts.
        error_kind: Exact first line of an error whose location is unknown, with numbers and ids
            replaced by `#`.

    Raises:
        InvalidArgument: If a field has the wrong type, `error` is blank, or a datetime is naive
            although USE_TZ is enabled.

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
    origin: str | None = None
    error_kind: str | None = None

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
            entries=frozenset(local_ids or [NO_ENTRY]) if self.entries else (),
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
            and self._matches_kind(dead_letter)
            and (self.since is None or self.since <= dead_letter.died_at)
            and (self.until is None or dead_letter.died_at < self.until)
            and (
                self.cutoff is None
                or entry_sort_key(dead_letter.entry) <= entry_sort_key(self.cutoff)
            )
        )

    def _matches_kind(self, letter: DeadLetter) -> bool:
        shared_origin = get_shared_origin(letter) or get_exception_class(letter.error)
        if self.origin not in (None, letter.origin or shared_origin, shared_origin):
            return False
        if self.error_kind is None:
            return True
        return not letter.origin and self.error_kind == normalize_error(letter.error)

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
        criteria = {self.group, self.topic, self.reason, self.error, self.origin, self.error_kind}
        return not self.entries and criteria == {None}

    def stretches(self, *, newest_first: bool) -> list[tuple[str, str]]:
        """Return the (first, last) entry id ranges to scan, in reading order.

        :meta private:
        """
        if self.entries:
            entries = sorted(set(self.entries), key=entry_sort_key, reverse=newest_first)
            return [(entry, entry) for entry in entries]
        oldest = "-" if self.since is None else f"{_to_epoch_ms(self.since)}-0"
        newest = self.cutoff or "+"
        if self.until and (newest == "+" or _to_epoch_ms(self.until) <= entry_sort_key(newest)[0]):
            newest = _exclusive_end(self.until)
        return [(newest, oldest) if newest_first else (oldest, newest)]


ALL_DEAD_LETTERS = DeadLetterFilter()


def dead_letters_decoder(codec: Codec) -> Callable[[Any], DeadLetterPage]:
    """Return a decoder for `letters` replies."""
    return lambda reply: DeadLetterPage(
        reply[0], tuple(_decode_dead_letter(entry, pairs, codec) for entry, pairs in reply[1])
    )


def _normalize(text: str) -> str:
    return " ".join(text.split()).casefold()


def _decode_dead_letter(entry: bytes, pairs: list[bytes], codec: Codec) -> DeadLetter:
    # Tolerate missing fields, since another client may have written the entry.
    fields = dict(zip(pairs[::2], pairs[1::2], strict=True))
    entry_id = decode_text(entry)
    entry_ms = entry_sort_key(entry_id)[0]
    # `died` may come from a server whose clock was ahead. Cutoffs by time would then miss it.
    died_ms = min(decode_int(fields.get(b"died")) or entry_ms, entry_ms)
    redriven, _, rest = fields.get(b"redriven", b"").partition(b" ")
    first_ms, _, first_order = rest.partition(b" ")
    order = decode_int(first_order) or decode_int(fields.get(b"order"))
    error = fields.get(b"error", b"")
    is_follower = fields.get(b"reason") == b"group" and error.startswith(_FOLLOWER_ERROR)
    return DeadLetter(
        entry=entry_id,
        group=fields.get(b"group", b"").decode(errors="surrogateescape"),
        tier=decode_int(fields.get(b"tier")),
        reason=decode_text(fields.get(b"reason", b"")),
        error=decode_text(error),
        deliveries=decode_int(fields.get(b"deliveries")),
        failures=decode_int(fields.get(b"failures")),
        died_at=from_epoch_ms(died_ms),
        message=decode_message(fields.get(b"element", b""), codec),
        traceback=decode_text(fields.get(b"traceback", b"")),
        redriven=decode_int(redriven),
        first_died_at=from_epoch_ms(decode_int(first_ms)) if decode_int(first_ms) else None,
        origin=decode_text(fields.get(b"origin", b"")),
        _order=order or _estimate_order(entry_id, fields, decode_int(first_ms)),
        _cause_id=decode_text(error.removeprefix(_FOLLOWER_ERROR)) if is_follower else "",
    )


def _estimate_order(entry: str, fields: dict[bytes, bytes], first_ms: int) -> int:
    """Return the order of an earlier release's entry, as lua/dead_letters/_redrives.lua does."""
    if died_ms := first_ms or decode_int(fields.get(b"died")):
        return died_ms * 1000 + (fields.get(b"reason") == b"group")
    entry_ms, sequence = entry_sort_key(entry)
    return entry_ms * 1000 + min(sequence, 999)


def _exclusive_end(until: datetime.datetime) -> str:
    """Return an XRANGE end bound that excludes `until`.

    0-0 needs special handling, because Redis rejects it as an exclusive end.
    """
    milliseconds = _to_epoch_ms(until)
    return f"({milliseconds}-0" if milliseconds else "0-0"


def _to_epoch_ms(when: datetime.datetime) -> int:
    return max(0, math.ceil(when.timestamp() * 1000))
