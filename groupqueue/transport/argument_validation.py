"""Validate a transport's arguments before anything is sent."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Any

from groupqueue.core.messages import Lease
from groupqueue.core.retries import MAX_FAILOVER_SECONDS
from groupqueue.core.settlements import Settlement
from groupqueue.core.validators import validate_choice, validate_integer, validate_number
from groupqueue.exceptions import InvalidArgument

ARRIVALS = ("fair", "front")


def check_shard(prefix: object, arrival: object, max_group_depth: object) -> None:
    """Raise InvalidArgument if a shard option is invalid."""
    if not isinstance(prefix, str) or not prefix:
        raise InvalidArgument(f"prefix must be a string such as 'gq:{{default:0}}', got {prefix!r}")
    validate_choice("arrival", arrival, ARRIVALS)
    validate_integer("max_group_depth", max_group_depth, 0)


def check_failover(failover_timeout: object, confirm: object) -> None:
    """Raise InvalidArgument if a failover option is invalid."""
    expected = f"from 0 to {MAX_FAILOVER_SECONDS} seconds"
    validate_number(
        "failover_timeout", failover_timeout, 0, MAX_FAILOVER_SECONDS, expected=expected
    )
    validate_integer("confirm", confirm, 0)


def check_worker_id(worker_id: object) -> None:
    """Raise InvalidArgument if the worker id is empty or has the wrong type."""
    # Integers are accepted so that a process id can be used.
    if not isinstance(worker_id, str | bytes | int) or worker_id in ("", b""):
        raise InvalidArgument(
            f"worker_id must be a unique, non-empty string such as 'worker-1', got {worker_id!r}"
        )


def check_lease(lease: object) -> None:
    """Raise InvalidArgument if the value is not a Lease."""
    if not isinstance(lease, Lease):
        hint = ": claim() returns None when no group is due" if lease is None else ""
        raise InvalidArgument(
            f"lease must be a Lease returned by claim(), got {_describe_type(lease)}{hint}"
        )


def check_settlement(settlement: object) -> None:
    """Raise InvalidArgument if the value is not a Settlement."""
    if not isinstance(settlement, Settlement):
        raise InvalidArgument(
            "settlement must be a Settlement, such as Settlement.ack(lease), got"
            f" {_describe_type(settlement)}"
        )


def check_list(items: object, item_type: type, name: str) -> None:
    """Raise InvalidArgument if `items` is not a sequence of `item_type`."""
    if not isinstance(items, Sequence) or isinstance(items, item_type):  # a Lease is a tuple, too
        raise InvalidArgument(
            f"{name} must be a list of {item_type.__name__}s, got {_describe_type(items)}"
        )
    for index, item in enumerate(items):
        if not isinstance(item, item_type):
            raise InvalidArgument(
                f"{name} must be a list of {item_type.__name__}s,"
                f" got {_describe_type(item)} at {name}[{index}]"
            )


def check_recovery(
    worker_id: object, after_token: object, fetch_number: object, started: object = None
) -> None:
    """Raise InvalidArgument if an argument of `recover()` is invalid."""
    check_worker_id(worker_id)
    validate_integer("after_token", after_token, 0)
    validate_integer("fetch_number", fetch_number, 0)
    if started is None:
        return
    if not isinstance(started, Collection) or isinstance(started, str | bytes):
        raise InvalidArgument(
            f"started must be a collection of fencing tokens, got {_describe_type(started)}"
        )
    for token in started:
        validate_integer("a token in started", token, 0)


def check_timeout(seconds: object) -> None:
    """Raise InvalidArgument if the timeout is not a number. Negative values are allowed."""
    validate_number("timeout_seconds", seconds, -math.inf, math.inf, expected="a number of seconds")


def _describe_type(value: Any) -> str:
    """Describe a value by its type only, because it may contain a payload."""
    return "None" if value is None else type(value).__name__
