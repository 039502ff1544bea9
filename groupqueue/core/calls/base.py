"""What is a call of a script, what is a flow of calls, and what may their arguments be?"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

from groupqueue.exceptions import GroupQueueError, InvalidArgument

T = TypeVar("T")
Argument = str | bytes | int
Reply = Any

MAX_LISTED_PER_CALL = 500
MAX_ERROR_CHARACTERS = 1000
MAX_DURATION_SECONDS = 10**9
# Control characters, and the other characters that end a line.
_NO_PART_OF_A_LINE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")


@dataclass(frozen=True, slots=True)
class ScriptCall(Generic[T]):
    """One script call, ready to be sent."""

    script: str
    prefix: str
    arguments: Sequence[Argument]
    decode: Callable[[Reply], T]
    repeatable: bool
    """Whether sending it again after a lost reply has no second effect."""
    route: Sequence[str | bytes] = ()
    """Why it goes to this shard, as names of keys that never exist; see core.router."""
    patient: bool = True
    """Whether it waits for the end of a failover and outlasts a timeout, if the transport does."""
    confirmed: bool = True
    """Whether it waits for replicas, where the transport has its script do that."""
    replicas: int = 0
    """If positive, how many replicas must acknowledge it, whatever its script and CONFIRM."""

    @property
    def keys(self) -> tuple[str | bytes, ...]:
        """The script's KEYS, all in the slot of the prefix."""
        return (self.prefix, *self.route)


Flow = Generator[ScriptCall[Any] | float, Any, T]
"""An operation that takes several calls.

It yields each call, is sent the call's decoded result, and returns the operation's result. A number
is a pause in seconds. So sync and async code perform the same steps.
"""


def run_flow(
    flow: Flow[T], perform: Callable[[ScriptCall[Any]], Any], pause: Callable[[float], object]
) -> T:
    """Perform the calls of a flow, one after the other; return its result.

    An error of a call is raised where the flow yielded it.
    """
    try:
        step = next(flow)
        while True:
            try:
                answer = pause(step) if isinstance(step, float) else perform(step)
            except GroupQueueError as error:
                step = flow.throw(error)
            else:
                step = flow.send(answer)
    except StopIteration as end:
        return cast(T, end.value)


async def arun_flow(
    flow: Flow[T],
    perform: Callable[[ScriptCall[Any]], Awaitable[Any]],
    pause: Callable[[float], Awaitable[None]],
) -> T:
    """The async twin of `run_flow`."""
    try:
        step = next(flow)
        while True:
            try:
                answer = await (pause(step) if isinstance(step, float) else perform(step))
            except GroupQueueError as error:
                step = flow.throw(error)
            else:
                step = flow.send(answer)
    except StopIteration as end:
        return cast(T, end.value)


def validate_batch_size(items: Sequence[object], most: int, what: str) -> None:
    """Raise InvalidArgument for an empty list, and for more items than one call takes."""
    if not 0 < len(items) <= most:
        raise InvalidArgument(f"{len(items)} {what}: one call takes 1 to {most}")


def validate_limit(limit: object, most: int = MAX_LISTED_PER_CALL) -> int:
    """Return the limit of a list; raise InvalidArgument unless it is from 1 to `most`."""
    if type(limit) is not int or not 0 < limit <= most:
        raise InvalidArgument(f"limit={limit!r}: it is an integer from 1 to {most}")
    return limit


def validate_start(start: object) -> int:
    """Return the number of the first item to list; 0 is the first of all."""
    if type(start) is not int or not 0 <= start <= 10**9:
        raise InvalidArgument(f"start={start!r}: it is an integer from 0 up")
    return start


def validate_per_second(per_second: float | None) -> float | None:
    """Return how many a second there may be, None for any number; else raise InvalidArgument."""
    is_number = type(per_second) in (int, float)
    if per_second is not None and not (is_number and 0.001 <= per_second <= 10**6):
        raise InvalidArgument(f"per_second must be a number from 0.001 up, not {per_second!r}")
    return per_second


def to_milliseconds(seconds: float, name: str, *, positive: bool = False) -> int:
    """Return seconds as whole ms; raise InvalidArgument for anything but a length of time."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise InvalidArgument(f"{name} must be a number of seconds, not {seconds!r}")
    if not 0 <= seconds <= MAX_DURATION_SECONDS or (positive and seconds < 0.001):
        least = "0.001" if positive else "0"
        raise InvalidArgument(
            f"{name} must be {least} to {MAX_DURATION_SECONDS:,} seconds, not {seconds!r}"
        )
    return round(seconds * 1000)


def validate_string(text: object, name: str) -> None:
    """Raise InvalidArgument for anything but text."""
    if not isinstance(text, str):
        raise InvalidArgument(f"{name} must be a text, not {text!r}")


def truncate_for_storage(text: str) -> str:
    """Return text as it can be stored: of limited length, and valid UTF-8."""
    return text[:MAX_ERROR_CHARACTERS].encode(errors="replace").decode()


def to_single_line(text: str) -> str:
    """Return text as it can be stored as a reason: shortened, with spaces for line breaks.

    The scripts store a halt and an operator's pause of the same group as two lines.
    """
    validate_string(text, "a reason")
    return _NO_PART_OF_A_LINE.sub(" ", truncate_for_storage(text)).strip()


def chunked(items: Sequence[T], size: int) -> Iterable[Sequence[T]]:
    """Cut a sequence into pieces of at most `size`."""
    return (items[start : start + size] for start in range(0, len(items), size))


def encode_name(text: str) -> str | bytes:
    """Return a name from a server's reply in a form that can be sent back.

    Another program may have written a name that is not UTF-8. hiredis does not send such a str.
    """
    return text if text.isascii() else text.encode(errors="surrogateescape")


def pairs_to_dict(reply: Reply) -> dict[str, Any]:
    """Return as a dict what a script answered as name, value, name, value…"""
    pairs = zip(reply[::2], reply[1::2], strict=True)
    return {name.decode(errors="replace"): value for name, value in pairs}


def decode_count(reply: Reply) -> int:
    """Return the number that a script answered."""
    return int(reply[0])


def decode_success(reply: Reply) -> bool:
    """Say whether the script has done its work, now or when the call was sent before."""
    return decode_status(reply) == "ok"


def decode_status(reply: Reply) -> str:
    """Return the word that a script answered; "repeated" counts as "ok"."""
    word: str = reply[0].decode()
    return "ok" if word == "repeated" else word
