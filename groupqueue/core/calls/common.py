"""Script calls, multi-call flows, and helpers for their arguments and replies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

from groupqueue.core.validators import validate_integer, validate_number
from groupqueue.exceptions import GroupQueueError

T = TypeVar("T")
Argument = str | bytes | int
Reply = Any
MAX_LISTED_PER_CALL = 500
MAX_FOLLOWED_PER_CALL = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorAction:
    """Marks a call by which an operator removes or changes messages. Durable queues record it."""

    purged_groups: Sequence[str] = ()
    has_cutoff: bool = False
    """Whether the purge spares the messages that the operator hasn't seen."""
    cancelled_ids: Sequence[str] = ()
    rescheduled_id: str = ""
    is_immediate: bool = False
    """Whether to record it without waiting for the caller's transaction, if that is possible."""
    get_next_call: Callable[[], ScriptCall[Any] | None] | None = None
    """Returns the flow's next call, if any, so that a durable queue can record them together.

    The flow doesn't receive the results of those calls, so their decoders must store them.
    """


@dataclass(frozen=True, slots=True)
class ScriptCall(Generic[T]):
    """A Lua script invocation and the decoder for its reply."""

    script: str
    prefix: str
    arguments: Sequence[Argument]
    decode: Callable[[Reply], T]
    repeatable: bool
    """Whether the call is idempotent, and so safe to retry after a lost reply."""
    route: Sequence[str | bytes] = ()
    """Routing information, passed as the names of nonexistent keys. See `core.shard_router`."""
    fail_fast: bool = False
    """Whether the transport must not retry the call after a timeout or during a failover."""
    confirmed: bool = False
    """Whether CONFIRM applies. Settlements don't need it: losing one only causes a redelivery."""
    replicas: int = 0
    """If positive, the number of replicas that must acknowledge the call. Overrides CONFIRM."""
    affects_leases: bool = False
    """Whether to try even a server that has timed out, because skipping it could lose a lease."""
    has_sequence_number: bool = False
    """Whether the first arguments are a publisher's name and sequence number."""
    action: OperatorAction | None = None

    @property
    def keys(self) -> tuple[str | bytes, ...]:
        """The script's KEYS, all in the same hash slot as the prefix."""
        return (self.prefix, *self.route)


Flow = Generator[ScriptCall[Any] | float, Any, T]
"""A multi-call operation, written once for sync and async transports.

The generator yields each call, receives its decoded reply, and returns the operation's result.
Yielding a float sleeps for that many seconds.
"""


def run_flow(
    flow: Flow[T], perform: Callable[[ScriptCall[Any]], Any], sleep: Callable[[float], object]
) -> T:
    """Run a flow to completion and return its result.

    If a call fails, its exception is thrown into the generator.
    """
    try:
        step = next(flow)
        while True:
            try:
                result = sleep(step) if isinstance(step, float) else perform(step)
            except GroupQueueError as error:
                step = flow.throw(error)
            else:
                step = flow.send(result)
    except StopIteration as stop:
        return cast(T, stop.value)


async def arun_flow(
    flow: Flow[T],
    perform: Callable[[ScriptCall[Any]], Awaitable[Any]],
    sleep: Callable[[float], Awaitable[None]],
) -> T:
    """Async version of `run_flow()`."""
    try:
        step = next(flow)
        while True:
            try:
                result = await (sleep(step) if isinstance(step, float) else perform(step))
            except GroupQueueError as error:
                step = flow.throw(error)
            else:
                step = flow.send(result)
    except StopIteration as stop:
        return cast(T, stop.value)


def validate_batch_size(items: Sequence[object], maximum: int, noun: str) -> None:
    """Raise InvalidArgument if a batch is empty or too large for one call."""
    validate_integer(f"the number of {noun} per call", len(items), 1, maximum)


def validate_limit(limit: object, maximum: int = MAX_LISTED_PER_CALL) -> int:
    """Validate a page size."""
    return validate_integer("limit", limit, 1, maximum)


def validate_start(start: object) -> int:
    """Validate a zero-based page offset."""
    return validate_integer("start", start, 0, 10**9)


def validate_per_second(per_second: float | None) -> float | None:
    """Validate the rate limit of a bulk operation. None means no limit."""
    return None if per_second is None else validate_number("per_second", per_second, 0.001, 10**6)


def chunked(items: Sequence[T], size: int) -> Iterable[Sequence[T]]:
    """Split a sequence into chunks of at most `size` items."""
    return (items[start : start + size] for start in range(0, len(items), size))


def encode_name(text: str) -> str | bytes:
    """Encode a name that came from a reply so that it can be sent back to Redis.

    Another client may have stored a name that isn't valid UTF-8. Decoding such a name produces
    surrogates, which hiredis refuses to send.
    """
    return text if text.isascii() else text.encode(errors="surrogateescape")


def pairs_to_dict(reply: Reply) -> dict[str, Any]:
    """Convert a flat list of alternating names and values to a dict."""
    pairs = zip(reply[::2], reply[1::2], strict=True)
    return {name.decode(errors="replace"): value for name, value in pairs}


def decode_count(reply: Reply) -> int:
    """Decode a reply that consists of a count."""
    return int(reply[0])


def decode_success(reply: Reply) -> bool:
    """Return whether a reply reports success, either of this call or of an earlier attempt."""
    return decode_status(reply) == "ok"


def decode_status(reply: Reply) -> str:
    """Decode a reply's status code, treating "repeated" as "ok"."""
    status: str = reply[0].decode()
    return "ok" if status == "repeated" else status


def encode_message_pairs(messages: Sequence[tuple[str, str]]) -> list[Argument]:
    """Encode (group, id) pairs for `message_status` and `open_receipts`."""
    validate_batch_size(messages, MAX_FOLLOWED_PER_CALL, "messages")
    arguments: list[Argument] = [len(messages)]
    for group, message_id in messages:
        arguments += (encode_name(group), encode_name(message_id))
    return arguments
