"""Display names for topics that carry several kinds of message, such as tasks.

A message's name is its topic, unless the topic's handler derives one from the payload. Where there
is no payload to read, as in metrics and failure details, both are stored as one string: the label.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from groupqueue.core.messages import MAX_TOPIC_LENGTH

LABEL_SEPARATOR = "\x1f"

name_readers: dict[str, Callable[[Any], object]] = {}
"""The functions that read a name from a payload, by topic. See `Handler.set_resolver`."""


def get_name(topic: str, payload: Any) -> str:
    """Return a message's name. A malformed payload is named after its topic."""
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
    """Return the topic and the name in a label."""
    topic, _, name = label.partition(LABEL_SEPARATOR)
    return topic, name or topic
