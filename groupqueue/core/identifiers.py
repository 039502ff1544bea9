"""Generate message and publisher ids: UUIDv7 (RFC 9562) as 32 hex digits."""

from __future__ import annotations

import hashlib
import os
import re
from typing import cast
from uuid import UUID

from uuid_utils import reseed_rng, uuid7

_MARK_LENGTH = 8
_ID = re.compile(r"[0-9a-f]{32}")
_DASHED_UUID = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")

_seeded_pid = 0


def get_timestamp_ms(identifier: str) -> int:
    """Return an id's creation time, according to the machine that generated it."""
    return int(identifier[:12], 16)


def is_message_id(text: str) -> bool:
    """Return whether a text is a well-formed id. That of a corrupt message may not be."""
    return _ID.fullmatch(text) is not None


def new_id() -> str:
    """Return a unique, time-ordered id. Safe to call after a fork."""
    if os.getpid() != _seeded_pid:
        # Forked without Python's hooks, as by uWSGI. The generator is thread-local and any thread
        # may be the one that inherited the parent's, so reseeding once wouldn't be enough.
        reseed_rng()
    return uuid7().hex


def normalize_id(identifier: str | UUID) -> str:
    """Return an id as it is stored, given a UUID or its text. Return anything else unchanged."""
    if isinstance(identifier, UUID):
        return identifier.hex
    if isinstance(identifier, str) and _DASHED_UUID.fullmatch(identifier):
        return identifier.replace("-", "").lower()
    return identifier


def normalize_message(group: str | UUID, message_id: str | UUID) -> tuple[str, str]:
    """Return a message's group and id. Only an ungrouped message's group is an id too."""
    normalized = normalize_id(message_id)
    return normalized if normalize_id(group) == normalized else cast(str, group), normalized


def derive_id(timestamp_ms: int, *names: str) -> str:
    """Return an id that depends only on the arguments. It must be the same in every release."""
    digits = hashlib.sha256("\0".join([str(timestamp_ms), *names]).encode()).hexdigest()
    # The digits 7 and 8 are the UUID's version and variant.
    return f"{timestamp_ms:012x}7{digits[:3]}8{digits[3:18]}"


def mark_id(identifier: str, *names: str) -> str:
    """Replace the end of an id with a checksum. Marking the result again leaves it unchanged."""
    start = identifier[:-_MARK_LENGTH]
    checksum = hashlib.sha256("\0".join([start, *names]).encode()).hexdigest()
    return start + checksum[:_MARK_LENGTH]


def _reseed() -> None:
    global _seeded_pid  # noqa: PLW0603 - per-process state
    reseed_rng()
    _seeded_pid = os.getpid()


_reseed()  # The project may have used uuid-utils, and forked, before importing this module.
if hasattr(os, "register_at_fork"):  # Not on Windows.
    os.register_at_fork(after_in_child=_reseed)
