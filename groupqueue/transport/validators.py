"""What may a caller hand to a transport? Wrong arguments are named before anything is sent."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.retries import MAX_FAILOVER_SECONDS
from groupqueue.exceptions import InvalidArgument

ARRIVALS = ("fair", "front")


def check_shard(prefix: object, arrival: object, max_group_depth: object) -> None:
    """Raise InvalidArgument unless these can be a shard's."""
    if not isinstance(prefix, str) or not prefix:
        raise InvalidArgument(f"prefix must be a text like 'gq:{{default:0}}', not {prefix!r}")
    if arrival not in ARRIVALS:
        raise InvalidArgument(f"arrival must be 'fair' or 'front', not {arrival!r}")
    if type(max_group_depth) is not int or max_group_depth < 0:
        raise InvalidArgument(
            f"max_group_depth must be an integer from 0 up, not {max_group_depth!r}"
        )


def check_failover(patience: Any, confirm: object) -> None:
    """Raise InvalidArgument unless a transport can go by these in a failover."""
    if type(patience) not in (int, float) or not 0 <= patience <= MAX_FAILOVER_SECONDS:
        raise InvalidArgument(
            f"failover_patience must be 0 to {MAX_FAILOVER_SECONDS} seconds, not {patience!r}"
        )
    check_number(confirm, "confirm")


def check_worker_id(worker_id: object) -> None:
    """Raise InvalidArgument unless leases can be held under that name."""
    # Numbers are sent as text, so that a process id will do.
    if not isinstance(worker_id, str | bytes | int) or worker_id in ("", b""):
        raise InvalidArgument(
            "worker_id must be a text that no other worker has, such as 'worker-1': it says who"
            f" holds a lease; not {worker_id!r}"
        )


def check_lease(lease: object) -> None:
    """Raise InvalidArgument for anything but a lease."""
    if not isinstance(lease, Lease):
        why = ": claim returns None when no group is due" if lease is None else ""
        raise InvalidArgument(
            f"lease must be a Lease, as claim returns it, not {_shown(lease)}{why}"
        )


def check_settlement(settlement: object) -> None:
    """Raise InvalidArgument for anything but a settlement."""
    if not isinstance(settlement, Settlement):
        raise InvalidArgument(
            "a settlement is made by Settlement.ack(lease), retry, release, dead or halt; it is not"
            f" {_shown(settlement)}"
        )


def check_list(items: object, kind: type, name: str) -> None:
    """Raise InvalidArgument for anything but a list, or the like, of such things."""
    if not isinstance(items, Sequence) or isinstance(items, kind):  # a Lease is a tuple, too
        raise InvalidArgument(f"{name} must be a list of {kind.__name__}s, not {_shown(items)}")
    for index, item in enumerate(items):
        if not isinstance(item, kind):
            raise InvalidArgument(
                f"{name} must be a list of {kind.__name__}s: {name}[{index}] is {_shown(item)}"
            )


def check_number(number: object, name: str) -> None:
    """Raise InvalidArgument for anything but an integer from 0 up."""
    if type(number) is not int or number < 0:
        raise InvalidArgument(f"{name} must be an integer from 0 up, not {number!r}")


def check_recovery(worker_id: object, after_token: object, upto_turn: object) -> None:
    """Raise InvalidArgument unless a worker's leases can be handed back by these."""
    check_worker_id(worker_id)
    check_number(after_token, "after_token")
    check_number(upto_turn, "upto_turn")


def check_timeout(seconds: object) -> None:
    """Raise InvalidArgument for anything but a number of seconds; below 0 it is over at once."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or math.isnan(seconds):
        raise InvalidArgument(f"timeout_seconds must be a number of seconds, not {seconds!r}")


def _shown(thing: Any) -> str:
    """Name a thing without its content: a lease has a payload in it."""
    return "None" if thing is None else f"a {type(thing).__name__}"
