"""Name the groups that task options create, such as `groupqueue:concurrency:shop.tasks.export`.

The messages of a generated group don't depend on each other, so "halt_named" dead-letters them.
Projects can't use these names for their own groups. Every release must generate the same names.
"""

from __future__ import annotations

import hashlib

from groupqueue.core.messages import MAX_GROUP_BYTES
from groupqueue.core.text_formatting import truncate
from groupqueue.exceptions import InvalidMessage

CONCURRENCY_PREFIX = "groupqueue:concurrency:"
COALESCE_PREFIX = "groupqueue:coalesce:"
_PREFIXES = (CONCURRENCY_PREFIX, COALESCE_PREFIX)


def generate_group(prefix: str, key: str) -> str:
    """Return the group for a key. A name that would be too long ends with a digest instead."""
    encoded = (prefix + key).encode(errors="backslashreplace")
    if len(encoded) <= MAX_GROUP_BYTES:
        return encoded.decode()
    suffix = "#" + hashlib.blake2b(encoded, digest_size=16).hexdigest()
    start = encoded[: MAX_GROUP_BYTES - len(suffix)]
    return start.decode(errors="ignore") + suffix  # The cut may have split a character.


def is_generated(group: str) -> bool:
    """Return whether a group was named by `generate_group`."""
    return group.startswith(_PREFIXES)


def has_steps(group: str, message_id: str = "") -> bool:
    """Return whether the project has named a group, so that its messages depend on each other."""
    return bool(group) and group != message_id and not is_generated(group)


def reject_generated(group: object) -> None:
    """Raise InvalidMessage if a name that the project chose is reserved for generated groups."""
    if isinstance(group, str) and group.startswith(_PREFIXES):
        raise InvalidMessage(
            f"group must not start with {CONCURRENCY_PREFIX!r} or {COALESCE_PREFIX!r}, which are"
            f" reserved for the options of tasks, got {truncate(group, 80)!r}"
        )
