"""Rank the group names that contain a search text."""

from __future__ import annotations

WHOLE_NAME = 0
LAST_PART = 1
OTHER = 2


def rank_group(group: str, text: str) -> int:
    """Return how well a name matches. Lower is better.

    "17" is the last part of "order-17" and "order:17", but not of "order-117" or "order-1700".
    `is_last_part` in lua/inspection/_names.lua applies the same rule.
    """
    if group == text:
        return WHOLE_NAME
    name = group.casefold()
    rest = name.removesuffix(text.casefold())
    is_last_part = rest != name and not (rest[-1:].isascii() and rest[-1:].isalnum())
    return LAST_PART if is_last_part else OTHER
