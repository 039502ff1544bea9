"""Factories for script replies."""

from __future__ import annotations

from typing import Any

NOW = 1796007991297
HEAD = b"0" * 32 + b"1796007990000" + b"0" * 13


def make_reply(**values: Any) -> list[Any]:
    """Return a flat list of alternating names and values."""
    return [part for name, value in values.items() for part in (name.encode(), value)]


def group_row(**overrides: Any) -> list[Any]:
    """Return a reply row for a due group of three messages. Arguments override its fields."""
    row = {
        "group": b"g",
        "tier": b"2",
        "due": b"1796007991000.5",
        "depth": 3,
        "head": HEAD,
        "token": b"",
        "left_ms": 0,
        "holder": b"",
        "heard_ms": b"",
        "deliveries": b"",
        "failures": b"",
        "error": b"",
        "topic": b"",
        "unhandled": b"",
        "paused": b"",
        "rate": b"",
        "free_us": b"",
        "is_holding": 0,
        "width": 0,
        "in_flight": 0,
        "started": 0,
        "halted": 0,
    }
    return make_reply(**row | overrides)
