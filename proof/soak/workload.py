"""Generate the soak test's messages and handler faults from a random seed.

The same seed gives each publisher the same messages. Their outcomes still depend on timing.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple


class HandlerFault(NamedTuple):
    """A handler failure or delay, specified in a message's payload."""

    name: str
    times: int
    """Number of deliveries affected before the message is handled normally."""
    weight: float = 0
    """Fraction of messages that get this fault, in addition to one message per cycle."""


HANDLER_FAULTS = (
    HandlerFault("raise", 1, 0.012),
    HandlerFault("exhaust", 3, 0.001),
    HandlerFault("retry", 1, 0.004),
    HandlerFault("snooze", 1, 0.004),
    HandlerFault("reject", 1, 0.001),
    HandlerFault("slow", 1, 0.01),
    HandlerFault("slow_raise", 2, 0.006),
    HandlerFault("slow_outage", 2, 0.003),
    HandlerFault("oversleep", 1),
    HandlerFault("hang", 1),
    HandlerFault("crash", 1),
    HandlerFault("poison", 3),
)
OK = "ok"
MILD_FAULTS = ("raise", "retry", "snooze", "slow", "slow_outage")

# Each publisher sends every fault once per cycle, since some are too costly to inject more often.
# They are spaced out and shuffled per publisher, so that one outage cannot reject all of them.
CYCLE_MESSAGES = 6000
FAULT_SPACING = 40
# Topic weights. The last two topics dead-letter the message or its group after the final attempt.
TOPICS = (
    ("proof.sync", 40),
    ("proof.async", 25),
    ("proof.each", 15),
    ("proof.all", 10),
    ("proof.dead_letter", 6),
    ("proof.dead_letter_group", 4),
)
GROUPS = 150
CONCURRENT_GROUPS = 5
METHODS = (("one", 40), ("many", 25), ("async one", 15), ("async many", 10), ("commit", 10))
MAX_BATCH_SIZE = 12


@dataclass(frozen=True, slots=True)
class Message:
    """One message to be published."""

    topic: str
    group: str | None
    fault: str
    times: int
    options: dict[str, Any]


class PublishCall(NamedTuple):
    """Messages that are published together."""

    method: str
    messages: list[Message]


def generate_calls(seed: int, publisher: str) -> Iterator[PublishCall]:
    """Yield an endless sequence of publish calls for a publisher."""
    rng = random.Random(f"{seed}/{publisher}")  # noqa: S311 - must be reproducible
    order = rng.sample(HANDLER_FAULTS, len(HANDLER_FAULTS))
    number = 0
    while True:
        method = _weighted_choice(rng, METHODS)
        count = rng.randint(2, MAX_BATCH_SIZE) if method.endswith("many") else 1
        if method == "commit":
            count = rng.randint(1, 4)
        messages = []
        for _ in range(count):
            # A publish deferred until commit cannot return the id of a duplicate's original.
            messages.append(_random_message(rng, order, number, with_dedup=method != "commit"))
            number += 1
        yield PublishCall(method, messages)


def remove_disruptive_faults(call: PublishCall, *, is_async: bool) -> PublishCall:
    """Return a copy of the call without the faults that would stop a group or a process.

    `is_async` selects whether the copy publishes with the sync or the async API.
    """
    method = call.method.removeprefix("async ")
    if is_async:
        method = "async one" if method == "one" else "async many"
    messages = [
        m if m.fault in MILD_FAULTS else replace(m, fault=OK, times=0) for m in call.messages
    ]
    return PublishCall(method, messages)


def _random_message(
    rng: random.Random, order: Sequence[HandlerFault], number: int, *, with_dedup: bool
) -> Message:
    fault, times = _choose_fault(rng, order, number)
    options = _random_options(rng, number, with_dedup=with_dedup)
    return Message(
        _weighted_choice(rng, TOPICS), _random_group(rng, options), fault, times, options
    )


def _choose_fault(
    rng: random.Random, order: Sequence[HandlerFault], number: int
) -> tuple[str, int]:
    index, rest = divmod(number % CYCLE_MESSAGES, FAULT_SPACING)
    if rest == 0 and index < len(order):
        return order[index][:2]
    weights = [fault.weight for fault in HANDLER_FAULTS]
    drawn = rng.choices([*HANDLER_FAULTS, None], [*weights, 1 - sum(weights)])[0]
    return drawn[:2] if drawn else (OK, 0)


def _random_group(rng: random.Random, options: dict[str, Any]) -> str | None:
    kind = rng.random()
    if kind < 0.05:
        return None
    if kind < 0.12:
        options["width"] = 3
        return f"wide-{rng.randrange(CONCURRENT_GROUPS)}"
    # Lower-numbered groups receive more messages.
    return f"group-{int(GROUPS * rng.random() ** 2)}"


def _random_options(rng: random.Random, number: int, *, with_dedup: bool) -> dict[str, Any]:
    options: dict[str, Any] = {}
    if rng.random() < 0.3:
        options["priority"] = rng.randint(0, 4)
    kind = rng.random()
    if kind < 0.04:
        options["delay"] = round(rng.uniform(0.1, 3), 2)
    elif kind < 0.05:
        options |= {"delay": round(rng.uniform(0.1, 1), 2), "hold": True}
    elif kind < 0.07:
        options["expires_in"] = round(rng.uniform(0.5, 5), 2)
    elif kind < 0.10 and with_dedup:
        options["dedup_key"] = f"key-{number}"
    return options


def _weighted_choice(rng: random.Random, weighted: tuple[tuple[str, int], ...]) -> str:
    names = [name for name, _ in weighted]
    return rng.choices(names, [weight for _, weight in weighted])[0]
