"""Look up registered handlers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from groupqueue import conf, registry
from groupqueue.handlers.base import Handler


def get_handler(topic: str) -> Handler[Any] | None:
    """Return the handler registered for a topic, or None."""
    return cast("Handler[Any] | None", registry.get_handler(topic))


def registered() -> Mapping[str, Handler[Any]]:
    """Return a live, read-only view of all handlers, keyed by topic."""
    return cast("Mapping[str, Handler[Any]]", registry.registered())


def find_by_name(name: str) -> Handler[Any] | None:
    """Return the handler for a topic or a task's dotted path, or None. This may import the task."""
    handlers = registered()
    if name in handlers:
        return handlers[name]
    for instance in list(handlers.values()):
        variant = instance.find_variant(name)
        if variant is not None:
            return variant
    return None


def exhausts_on_first_crash(config: conf.QueueConfig) -> bool:
    """Return whether the queue or any handler applies ON_EXHAUSTED after a single crash.

    Such a configuration is risky, because the crash may have been caused by a different message
    that the same process was handling.
    """
    policies = (config.policy, *(h.policy_for(config.policy) for h in registered().values()))
    return any(policy.is_poison(1) for policy in policies)
