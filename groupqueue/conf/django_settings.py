"""Read the settings that belong to Django and to other apps."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from django.conf import settings

OUTBOX_HINT = "add 'groupqueue.outbox' to INSTALLED_APPS and run migrate"


def cache_backends() -> dict[str, str]:
    """Map each cache alias to the dotted path of its backend."""
    caches: Mapping[str, Mapping[str, Any]] = settings.CACHES
    return {alias: str(cache.get("BACKEND", "")) for alias, cache in caches.items()}


def cache_locations(alias: str) -> list[tuple[str, Mapping[str, Any]]]:
    """Return a cache's (URL, OPTIONS) pairs, or an empty list for an unknown alias."""
    cache: Mapping[str, Any] = settings.CACHES.get(alias, {})
    location = cache.get("LOCATION") or ()
    # Both Django's backend and django-redis accept several URLs in one string.
    urls = re.split("[;,]", location) if isinstance(location, str) else location
    return [(str(url), cache.get("OPTIONS") or {}) for url in urls]


def has_outbox_per_tenant() -> bool:
    """Return whether django-tenants creates the outbox's tables in the tenants' schemas."""
    apps = list(getattr(settings, "TENANT_APPS", ()))
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
        types = getattr(settings, "TENANT_TYPES", {})
        apps = [app for name in types if name != public for app in types[name].get("APPS", ())]
    return any(str(app).startswith("groupqueue.outbox") for app in apps)


def has_outbox() -> bool:
    """Return whether the outbox app is installed."""
    return any(str(app).startswith("groupqueue.outbox") for app in settings.INSTALLED_APPS)


def get_preset_queues() -> list[str]:
    """Return the names of the queues that have a PRESET, without validating any settings."""
    return get_queues_with("PRESET")


def get_queues_with(key: str) -> list[str]:
    """Return the names of the queues that enable a key themselves, without validating it."""
    queues: object = getattr(settings, "GROUPQUEUE", None)
    if not isinstance(queues, Mapping):
        return []
    return [
        name
        for name, options in queues.items()
        if isinstance(options, Mapping) and options.get(key)
    ]


def resets_between_tests(queue: str | None = None) -> bool:
    """Return whether a queue is emptied before each test or, without a name, whether any is."""
    if not settings.configured:
        return False
    setting = getattr(settings, "GROUPQUEUE_RESET_BETWEEN_TESTS", None)
    if setting is not None:
        return bool(setting)
    if queue is None:
        return bool(get_preset_queues())
    return queue in get_preset_queues()


def is_aware() -> bool:
    """Return whether USE_TZ is enabled."""
    return bool(settings.USE_TZ)


def is_silenced(check_id: str) -> bool:
    """Return whether one of groupqueue's system checks, such as "W104", is silenced."""
    return f"groupqueue.{check_id}" in settings.SILENCED_SYSTEM_CHECKS


def has_default_logging() -> bool:
    """Return whether the "django" logger has the handlers that Django gives it."""
    is_standard = settings.LOGGING_CONFIG == "logging.config.dictConfig"
    return is_standard and "django" not in (settings.LOGGING or {}).get("loggers", {})


def is_debug() -> bool:
    """Return whether DEBUG is enabled."""
    return bool(settings.DEBUG)
