"""Verify the rows written by handlers against the messages that were published.

The checks are listed in CHECKS. None of them depends on execution speed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

# Redis and the outbox both round to milliseconds.
ROUNDING_SECONDS = 0.003

Order = Literal["fifo", "eta", "delay", "none"]
"""How a message is ordered in its group: by publish order, timestamp or delay, or not at all."""


class Publication(NamedTuple):
    """A message whose publishing transaction was committed."""

    number: int
    """A sequence number that reflects the publish order within a group."""
    kind: str
    group: str
    message_id: str
    transaction: int
    once: bool
    order: Order
    delay: float
    due_at: float
    """The time just before the publish call, plus the delay."""
    coalesces: bool = False
    """Whether this message can be superseded by a directly following one of the same kind."""

    def __str__(self) -> str:
        return f"{self.kind} {self.number} ({self.message_id}) of {self.group}"


class Effect(NamedTuple):
    """A row that a handler wrote and committed."""

    number: int
    at: float
    token: int = 0
    is_complete: bool = True


class History:
    """The data collected from a completed run, used as input for the checks.

    Args:
        publications: The committed messages.
        effects: The rows written by handlers, in insertion order.
        dead_lettered: Ids of messages that were deliberately rejected or skipped.
        dead_letters_seen: The reason of each dead letter that the operator found, by message id.
        unprotected: Periods whose writes were rolled back by a failover after the inbox retention
            time had passed. There are none unless the machine stalls during a failover.
        rolled_back: All periods whose writes were rolled back by a failover.
    """

    def __init__(
        self,
        publications: Iterable[Publication],
        effects: Sequence[Effect],
        *,
        dead_lettered: Collection[str] = (),
        dead_letters_seen: Mapping[str, str] | None = None,
        unprotected: Sequence[tuple[float, float]] = (),
        rolled_back: Sequence[tuple[float, float]] = (),
    ) -> None:
        self.publications = {message.number: message for message in sorted(publications)}
        self.effects = effects
        self.dead_lettered = dead_lettered
        self.dead_letters_seen = dead_letters_seen or {}
        self.unprotected = unprotected
        self.rolled_back = rolled_back
        self.handled: dict[Publication, list[Effect]] = {}
        """The rows written for each message, ordered by when the message was first handled."""
        for effect in effects:
            if message := self.publications.get(effect.number):
                self.handled.setdefault(message, []).append(effect)


def find_violations(history: History) -> dict[str, list[str]]:
    """Return the descriptions of all violations, keyed by check name."""
    return {
        name: violations for name, check in CHECKS.items() if (violations := list(check(history)))
    }


def _find_lost(history: History) -> Iterator[str]:
    next_kinds: dict[str, str] = {}
    handled_later: set[tuple[str, str]] = set()
    for message in reversed(history.publications.values()):
        group, kind = message.group, message.kind
        # A redriven message can end up directly ahead of any later message in its group.
        has_successor = next_kinds.get(group) == kind or (
            message.message_id in history.dead_lettered and (group, kind) in handled_later
        )
        next_kinds[group] = kind
        if message in history.handled:
            handled_later.add((group, kind))
        elif not (message.coalesces and has_successor):
            yield f"{message} had no effect"


def _find_duplicated(history: History) -> Iterator[str]:
    for message, effects in history.handled.items():
        if message.once and any(
            not any(start <= repeated.at <= end for start, end in history.unprotected)
            for repeated in effects[:-1]
        ):
            yield f"{message} had {len(effects)} effects"


def _find_uncommitted(history: History) -> Iterator[str]:
    for effect in history.effects:
        if effect.number not in history.publications:
            yield f"{effect.number} was rolled back but had an effect"


def _find_partial(history: History) -> Iterator[str]:
    for message, effects in history.handled.items():
        if not all(effect.is_complete for effect in effects):
            yield f"{message} committed unfinished work"


def _find_early(history: History) -> Iterator[str]:
    for message, effects in history.handled.items():
        seconds = message.due_at - min(effect.at for effect in effects)
        if message.delay and seconds > ROUNDING_SECONDS:
            yield f"{message} was handled {seconds:.3f} s early"


def _find_reordered(history: History) -> Iterator[str]:
    # A dead-lettered message may be handled after later messages, but never before earlier ones.
    waiting: dict[str, dict[int, Publication]] = defaultdict(dict)
    for message in history.publications.values():
        if message in history.handled and message.message_id not in history.dead_lettered:
            waiting[message.group][message.number] = message
    for message in history.handled:
        waiting[message.group].pop(message.number, None)
        for earlier in waiting[message.group].values():
            if earlier.number > message.number:
                break
            if _must_precede(earlier, message) and not _may_be_restored(history, earlier, message):
                yield f"{message} overtook {earlier}"
                break


def _may_be_restored(history: History, earlier: Publication, later: Publication) -> bool:
    """Return whether a failover may have restored a message that coalescing had removed."""
    return earlier.coalesces and any(
        earlier.due_at <= end and start <= history.handled[later][0].at
        for start, end in history.rolled_back
    )


def _must_precede(earlier: Publication, later: Publication) -> bool:
    match earlier.order, later.order:
        case "fifo", "fifo" | "eta" | "delay":
            return True
        case "eta", "eta" | "delay":
            return earlier.due_at + ROUNDING_SECONDS < later.due_at
        case "eta", "fifo":
            # A message published with `hold` is added to its group before it is due.
            return earlier.due_at + ROUNDING_SECONDS < later.due_at - later.delay
        case "delay", "delay":
            # Delays are relative to the commit time, which is not known here.
            return earlier.transaction == later.transaction and earlier.delay <= later.delay
    return False


def _find_unfenced(history: History) -> Iterator[str]:
    tokens: dict[str, int] = defaultdict(int)
    for message, (effect, *_) in history.handled.items():
        if message.once and message.order != "none":
            if effect.token < tokens[message.group]:
                yield f"{message} committed with token {effect.token} after {tokens[message.group]}"
            tokens[message.group] = max(effect.token, tokens[message.group])


def _find_discarded(history: History) -> Iterator[str]:
    for message_id, reason in history.dead_letters_seen.items():
        if message_id not in history.dead_lettered:
            yield f"{message_id} was neither rejected nor skipped, but dead-lettered: {reason}"


CHECKS = {
    "lost": _find_lost,
    "duplicated": _find_duplicated,
    "uncommitted": _find_uncommitted,
    "partial": _find_partial,
    "early": _find_early,
    "reordered": _find_reordered,
    "unfenced": _find_unfenced,
    "discarded": _find_discarded,
}
