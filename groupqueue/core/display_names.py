"""Display names for topics that carry several kinds of message, such as tasks.

A message's name is its topic, except that a task's name is its dotted path. Metrics and failure
details have no payload, so they store the topic and name in one string, called a label.
"""

from __future__ import annotations

import json
import re
from functools import partial
from typing import Any

from groupqueue.core.generated_groups import COALESCE_PREFIX, CONCURRENCY_PREFIX
from groupqueue.core.messages import MAX_TOPIC_LENGTH

LABEL_SEPARATOR = "\x1f"
TASK_TOPICS = ("django.tasks", "django.tasks.async")
_GENERATED_ID = re.compile(r"[0-9a-f]{12}7[0-9a-f]{3}[89ab][0-9a-f]{15}")


def get_name(topic: str, payload: Any) -> str:
    """Return a message's display name, falling back to its topic if the payload is malformed."""
    if topic not in TASK_TOPICS:
        return topic
    try:
        name = payload["task"]
    except (LookupError, TypeError):
        return topic
    is_valid = isinstance(name, str) and name and name.isprintable()
    return str(name)[:MAX_TOPIC_LENGTH] if is_valid else topic


def describe_subject(topic: str, payload: Any) -> str:
    """Name a message's task or topic in an error."""
    name = get_name(topic, payload)
    return f"topic {topic!r}" if name == topic else f"the task {name}"


def abbreviate_ungrouped(group: str, message_id: str = "") -> str:
    """Shorten the group name of an ungrouped message, or return "" for any other group.

    Such a group is named after its message's id. Without `message_id`, any name that looks like an
    id counts as ungrouped.
    """
    is_ungrouped = group == message_id if message_id else _GENERATED_ID.fullmatch(group)
    return f"…{group[-8:]}" if is_ungrouped else ""


def shorten_name(name: str, max_length: int) -> str:
    """Cut the middle out of a long name, whose end has a task's function or a group's id."""
    if len(name) <= max_length:
        return name
    start_length = max_length // 4
    end_length = max_length - start_length - 1
    return f"{name[:start_length]}…{name[-end_length:]}"


def abbreviate_group(group: str, name: str = "") -> str:
    """Return a short label for a generated group, or the name of any other group.

    The label is the `concurrency_key`, such as "imports:acme", or names the task, as in
    "send_email (limited)" and "reindex (coalesced)". Commands need the full name.

    Args:
        group: Name of the group.
        name: Path of the group's task, if known. Without it, a path can't be told from a key such
            as "api.example.com", so it is shown in full.
    """
    if group.startswith(CONCURRENCY_PREFIX):
        key = group.removeprefix(CONCURRENCY_PREFIX)
        return f"{key.rpartition('.')[2]} (limited)" if key == name else key
    if group.startswith(COALESCE_PREFIX):
        path, _colon, _digest = group.removeprefix(COALESCE_PREFIX).partition(":")
        return f"{path.rpartition('.')[2]} (coalesced)"
    return group


def format_payload(topic: str, payload: Any) -> str:
    """Format a payload of JSON types on one line. A task looks like `send(17, to="eve")`."""
    dumps = partial(json.dumps, ensure_ascii=False)
    match payload:
        case {"task": str(path), "args": list(args), "kwargs": dict(kwargs)} if (
            topic in TASK_TOPICS
        ):
            parts = [*map(dumps, args), *(f"{key}={dumps(item)}" for key, item in kwargs.items())]
            return f"{path.rpartition('.')[2]}({', '.join(parts)})"
    return dumps(payload)


def to_label(topic: str, name: str) -> str:
    """Combine a topic and a name for storage."""
    return topic if name == topic else f"{topic}{LABEL_SEPARATOR}{name}"


def split_label(label: str) -> tuple[str, str]:
    """Split a label into its topic and name."""
    topic, _, name = label.partition(LABEL_SEPARATOR)
    return topic, name or topic
