"""Run queue operations on Redis: script loading, clients and connections."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from groupqueue.transport import connections as connections


def __getattr__(name: str) -> Any:
    # `connections` imports redis-py, which takes about half as long as importing Django. Load it on
    # first use, so that commands such as `migrate` don't pay for it.
    if name != "connections":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import groupqueue.transport.connections  # noqa: PLC0415

    return groupqueue.transport.connections
