"""Display names for topics that carry several kinds of message, such as tasks.

A message's name is its topic, unless the handler derives a name from the payload. Metrics and
failure details have no payload, so they store the topic and name in one string, called a label.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from groupqueue.core.messages import MAX_TOPIC_LENGTH

LABEL_SEPARATOR = "\x1f"

name_readers: dict[str, Callable[[Any], object]] = {}
"""Maps topics to functions that extract a name from a payload. See `Handler.set_resolver`."""


def get_name(topic: str, payload: Any) -> str:
    """Return a message's display name, falling back to its topic if the payload is malformed."""
    if topic not in name_readers:
        return topic
    try:
        name = name_readers[topic](payload)
    except (LookupError, TypeError):
        return topic
    is_valid = isinstance(name, str) and name and name.isprintable()
    return str(name)[:MAX_TOPIC_LENGTH] if is_valid else topic


def to_label(topic: str, name: str) -> str:
    """Combine a topic and a name for storage."""
    return topic if name == topic else f"{topic}{LABEL_SEPARATOR}{name}"


def split_label(label: str) -> tuple[str, str]:
    """Split a label into its topic and name."""
    topic, _, name = label.partition(LABEL_SEPARATOR)
    return topic, name or topic
