"""Validate a message's group, topic and priority."""

from __future__ import annotations

from groupqueue.core.messages import HIGHEST_TIER, LOWEST_TIER, MAX_GROUP_BYTES, MAX_TOPIC_LENGTH
from groupqueue.exceptions import InvalidMessage


def validate_group(group: object) -> str:
    """Return the group name. Raise InvalidMessage unless it is 1 to 512 bytes of UTF-8."""
    if not isinstance(group, str):
        raise InvalidMessage(f"group must be a str, not {group!r}")
    try:
        size = len(group) if group.isascii() else len(group.encode())
    except UnicodeEncodeError as error:
        raise InvalidMessage(f"group {group!r} cannot be written as UTF-8") from error
    if not 0 < size <= MAX_GROUP_BYTES:
        shown = group if size <= MAX_GROUP_BYTES else f"{group[:40]}…"
        raise InvalidMessage(
            f"group {shown!r} has {size} bytes; a group id has 1 to {MAX_GROUP_BYTES}"
        )
    return group


def validate_topic(topic: object) -> str:
    """Return the topic. Raise InvalidMessage unless it is a string of 1 to 200 characters."""
    if not isinstance(topic, str):
        raise InvalidMessage(f"topic must be a str, not {topic!r}")
    if not 0 < len(topic) <= MAX_TOPIC_LENGTH:
        shown = topic if len(topic) <= MAX_TOPIC_LENGTH else f"{topic[:40]}…"
        raise InvalidMessage(
            f"topic {shown!r} has {len(topic)} characters; a topic has 1 to {MAX_TOPIC_LENGTH}"
        )
    return topic


def priority_to_tier(priority: object) -> int:
    """Clamp an integer priority to a tier from 0 to 4."""
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise InvalidMessage(f"priority must be an integer from 0 to 4, got {priority!r}")
    # int() converts IntegerChoices members to plain integers.
    return min(max(int(priority), LOWEST_TIER), HIGHEST_TIER)
