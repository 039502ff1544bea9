"""Find a queue's middleware, and decide what happens to its errors."""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Sequence
from typing import Any

from django.utils.module_loading import import_string

from groupqueue.conf import QueueConfig
from groupqueue.core.exception_chains import get_exc_info

log = logging.getLogger("groupqueue")

SENTRY_MIDDLEWARE = "groupqueue.integrations.sentry.SentryMiddleware"
"""Treated like a dotted path at the start of MIDDLEWARE, once Sentry is initialised."""


def installed(config: QueueConfig) -> Sequence[Any]:
    """Return a queue's middleware, outermost first."""
    automatic = get_automatic_middleware()
    return (automatic, *config.middleware) if automatic else config.middleware


def get_automatic_middleware() -> Any:
    """Return the Sentry middleware if the SDK is initialised, otherwise None."""
    sdk = sys.modules.get("sentry_sdk")
    if sdk is None:
        return None
    # The attribute is missing before sentry-sdk 2, and while the package is being imported.
    is_initialized = getattr(sdk, "is_initialized", None)
    return _load_sentry_middleware() if is_initialized is not None and is_initialized() else None


def should_propagate(middleware: object, error: BaseException) -> bool:
    """Return whether an error from a middleware fails the attempt or the publish call."""
    # Even SystemExit from an optional middleware must not be attributed to the handler.
    return isinstance(error, KeyboardInterrupt) or getattr(middleware, "required", False)


def log_ignored(middleware: object, error: BaseException) -> None:
    """Log an error from a middleware that isn't required."""
    # The traceback may not mention the middleware, e.g. if `handling` returns None.
    name = type(middleware).__qualname__
    log.error(
        "Ignoring an error in middleware %s. To make its errors fail the handler attempt or"
        " the publish call, set required = True on the middleware",
        name,
        exc_info=get_exc_info(error),
        extra={"action": "middleware_failed", "middleware": name},
    )


@functools.cache
def _load_sentry_middleware() -> Any:
    try:
        middleware_class = import_string(SENTRY_MIDDLEWARE)
    except Exception:
        log.exception(
            "Could not load the Sentry integration", extra={"action": "integration_failed"}
        )
        return None
    return middleware_class()
