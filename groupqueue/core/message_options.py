"""Validate publishing options and encode them for the scripts."""

from __future__ import annotations

import datetime
import hashlib
from typing import get_args

from groupqueue.common.durations import Duration
from groupqueue.core.messages import MAX_TIMESTAMP_MS, DedupBy, EnvelopeOptions, Outgoing
from groupqueue.core.validators import (
    validate_choice,
    validate_duration,
    validate_integer,
    validate_utf8,
)
from groupqueue.exceptions import InvalidMessage

MAX_DEDUP_KEY_BYTES = 512
DEDUP_BY: tuple[DedupBy, ...] = get_args(DedupBy)
MAX_WIDTH = 1000
MAX_DELAY_MS = 100 * 366 * 24 * 3600 * 1000


def build_envelope_options(
    message: Outgoing,
    content: bytes,
    *,
    default_dedup_window: float,
    default_dedup_by: DedupBy = "content",
    aware_only: bool,
) -> EnvelopeOptions:
    """Encode a message's options. Raise InvalidMessage if any of them is invalid.

    `content` is the encoded topic and payload. Reusing a dedup key with the same content is a
    duplicate. Reusing it with different content is a conflict, unless `dedup_by` is "key".
    """
    due = _encode_due(message.delay, message.eta, aware_only=aware_only)
    if isinstance(message.hold, str):  # The string "false" would be truthy.
        raise InvalidMessage(f"hold must be True or False, got {message.hold!r}")
    if message.hold and not due:
        raise InvalidMessage("hold=True requires a delay or an eta")
    if message.dedup_window is not None and message.dedup_key is None:
        raise InvalidMessage("dedup_window requires a dedup_key")
    if message.dedup_by is not None and message.dedup_key is None:
        raise InvalidMessage("dedup_by requires a dedup_key")
    expires_ms = None
    if message.expires_in is not None:
        expires_ms = _duration_ms("expires_in", message.expires_in, minimum=0.001)
    options = EnvelopeOptions(
        expires_ms=expires_ms,
        due=due,
        hold=message.hold,
        width=_validate_width(message.width, message.group),
    )
    if message.dedup_key is None:
        return options
    window = default_dedup_window if message.dedup_window is None else message.dedup_window
    dedup_by = default_dedup_by if message.dedup_by is None else message.dedup_by
    validate_choice("dedup_by", dedup_by, DEDUP_BY, error=InvalidMessage)
    digest = get_content_digest(message.group, content)
    return options._replace(
        dedup_key=validate_utf8(
            "dedup_key", message.dedup_key, MAX_DEDUP_KEY_BYTES, error=InvalidMessage
        ),
        dedup_ms=_duration_ms("dedup_window", window, minimum=0.001),
        digest=f"*{digest}" if dedup_by == "key" else digest,
    )


def encode_due_time(
    delay: Duration | None, eta: datetime.datetime | None, *, aware_only: bool
) -> str:
    """Encode a due time for the scripts. Raise InvalidMessage if it is missing or invalid."""
    due = _encode_due(delay, eta, aware_only=aware_only)
    if not due:
        raise InvalidMessage("either delay or eta is required")
    return due


def get_content_digest(group: str | None, content: bytes) -> str:
    """Return the hash that tells a duplicate from a conflict."""
    key = b"" if group is None else hashlib.blake2b(group.encode(), digest_size=32).digest()
    return hashlib.blake2b(content, digest_size=16, key=key).hexdigest()


def _encode_due(delay: Duration | None, eta: datetime.datetime | None, *, aware_only: bool) -> str:
    if delay is not None and eta is not None:
        raise InvalidMessage("delay and eta are mutually exclusive")
    if delay is not None:
        return f"+{_duration_ms('delay', delay, minimum=0)}"
    if eta is None:
        return ""
    if not isinstance(eta, datetime.datetime):
        raise InvalidMessage(f"eta must be a datetime, got {eta!r}")
    if aware_only and eta.tzinfo is None:
        raise InvalidMessage(f"eta must be an aware datetime when USE_TZ is enabled, got {eta!r}")
    try:
        # Callers use datetime.max to mean "never". Clamp it so that it is valid in every time zone.
        return str(min(max(1, round(eta.timestamp() * 1000)), MAX_TIMESTAMP_MS))
    except (ValueError, OverflowError, OSError) as error:  # A naive datetime near year 1 or 9999.
        raise InvalidMessage(f"eta {eta!r} is out of range") from error


def _duration_ms(name: str, value: object, *, minimum: float) -> int:
    expected = f"a number of seconds or a timedelta, from {minimum} seconds to 100 years"
    seconds = validate_duration(
        name, value, minimum, MAX_DELAY_MS / 1000, expected=expected, error=InvalidMessage
    )
    return round(seconds * 1000)


def _validate_width(width: object, group: str | None) -> int | None:
    if width is None:
        return None
    width = validate_integer("width", width, 1, MAX_WIDTH, error=InvalidMessage)
    if group is None:
        raise InvalidMessage(
            "width requires a group name; with group=None, messages already run concurrently"
        )
    return width
