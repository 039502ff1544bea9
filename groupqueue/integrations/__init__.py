"""Integrations with third-party packages. The Sentry integration is enabled automatically.

Each module requires the package it is named after, and is only imported on demand.
"""

from __future__ import annotations

import functools
import logging
import sys
from typing import TYPE_CHECKING, Any

from groupqueue import signals

if TYPE_CHECKING:
    from groupqueue.core.delivery import Delivery
    from groupqueue.integrations.sentry import SentryMiddleware

log = logging.getLogger("groupqueue")


def get_automatic_middleware() -> SentryMiddleware | None:
    """Return the Sentry middleware if the SDK is initialised, otherwise None."""
    sdk = sys.modules.get("sentry_sdk")
    if sdk is None:
        return None
    # The attribute is missing before sentry-sdk 2, and while the package is being imported.
    is_initialized = getattr(sdk, "is_initialized", None)
    return _load_sentry_middleware() if is_initialized is not None and is_initialized() else None


@functools.cache
def _load_sentry_middleware() -> SentryMiddleware | None:
    try:
        from groupqueue.integrations.sentry import SentryMiddleware  # noqa: PLC0415 - see above
    except Exception:
        log.exception(
            "Could not load the Sentry integration", extra={"action": "integration_failed"}
        )
        return None
    return SentryMiddleware()


def _report_exhausted_without_call(
    delivery: Delivery | None, exception: BaseException | None, reason: str, **kwargs: Any
) -> None:
    """Report to Sentry a message that failed permanently before its handler was called."""
    was_called = delivery is not None and exception is not None
    # Send one event for a dead-lettered group rather than one per message.
    if was_called or reason == "group" or not (sentry := get_automatic_middleware()):
        return
    sentry.note_uncalled(delivery=delivery, exception=exception, reason=reason, **kwargs)


signals.group_halted.connect(_report_exhausted_without_call)
signals.message_dead.connect(_report_exhausted_without_call)
