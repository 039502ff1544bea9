"""Validate a message's group, topic and priority."""

from __future__ import annotations

from groupqueue.core.messages import HIGHEST_TIER, LOWEST_TIER, MAX_GROUP_BYTES, MAX_TOPIC_LENGTH
from groupqueue.core.text_formatting import truncate
from groupqueue.core.validators import invalid_value, validate_utf8
from groupqueue.exceptions import InvalidMessage


def validate_group(group: object) -> str:
    """Return the group name. Raise InvalidMessage unless it is 1 to 512 bytes of UTF-8."""
    if type(group) is str and group.isascii() and 0 < len(group) <= MAX_GROUP_BYTES:
        return group  # Fast path: this runs for every published message.
    return validate_utf8("group", group, MAX_GROUP_BYTES, error=InvalidMessage)


def validate_topic(topic: object) -> str:
    """Return the topic. Raise InvalidMessage unless it is a string of 1 to 200 characters."""
    if not isinstance(topic, str):
        raise invalid_value("topic", "a string", topic, InvalidMessage)
    if not 0 < len(topic) <= MAX_TOPIC_LENGTH:
        raise InvalidMessage(
            f"topic must be 1 to {MAX_TOPIC_LENGTH} characters long, got {len(topic)}:"
            f" {truncate(topic, 40)!r}"
        )
    return topic


def priority_to_tier(priority: object) -> int:
    """Clamp an integer priority to a tier from 0 to 4."""
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise InvalidMessage(f"priority must be an integer from 0 to 4, got {priority!r}")
    # int() converts IntegerChoices members to plain integers.
    return min(max(int(priority), LOWEST_TIER), HIGHEST_TIER)
