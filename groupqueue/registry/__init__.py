"""What the project has declared: its handlers, its tasks and its middleware.

A handler can publish, and publishing looks handlers up, so this package can't import their class.
To get a `Handler`, use the functions of `groupqueue.handlers`.
"""

from __future__ import annotations

import importlib
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Protocol

from django.apps import AppConfig, apps
from django.utils.module_loading import module_has_submodule

from groupqueue import conf
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.handler_source_locations import CallSite, get_dotted_path, wrapped_callables
from groupqueue.core.retries import RetryPolicy
from groupqueue.exceptions import HandlerError
from groupqueue.registry import discovery

log = logging.getLogger("groupqueue")

MAX_WARNED_TOPICS = 100


class Entry(Protocol):
    """The attributes of a `Handler` that the registry reads."""

    topic: str
    function: Callable[[Any], Any]
    once: str
    find_once_databases: Callable[[], list[str]]

    @property
    def where(self) -> str: ...

    def policy_for(self, policy: RetryPolicy) -> RetryPolicy: ...


_handlers: dict[str, Entry] = {}
_declared_at: dict[str, Sequence[CallSite]] = {}
_autodiscovered = False
_warned_topics: set[str] = set()


def register_handler(instance: Entry, sites: Sequence[CallSite]) -> None:
    """Register a handler.

    A topic can only be registered again by the same function, as happens on a module reload.
    """
    existing = _handlers.get(instance.topic)
    if existing is not None and existing.function is not instance.function:
        _reject_second_handler(existing, instance, sites)
    _handlers[instance.topic] = instance
    _declared_at[instance.topic] = sites


def get_once_databases() -> list[str]:
    """Return the database aliases of all handlers and variants that use `once`."""
    if not conf.has_outbox():
        return []
    instances = list(registered().values())
    aliases = [instance.once for instance in instances if instance.once]
    for instance in instances:
        aliases += instance.find_once_databases()
    return aliases


def has_variants() -> bool:
    """Return whether any handler has variants, which can be declared while a worker runs."""
    return any(topic in _handlers for topic in TASK_TOPICS)


def get_handler(topic: str) -> Entry | None:
    """Return the handler registered for a topic, or None."""
    return _handlers.get(topic)


def registered() -> Mapping[str, Entry]:
    """Return a live, read-only view of all handlers, keyed by topic."""
    discover()
    return MappingProxyType(_handlers)


def discover() -> Sequence[discovery.ImportFailure]:
    """Find the handlers outside the `handlers` modules, and return any import failures."""
    return discovery.import_modules(import_or_unregister)


def get_unimported_modules() -> list[str]:
    """Return the modules that use groupqueue but could not be imported."""
    return [failure.module for failure in discover() if failure.level == logging.ERROR]


def import_or_unregister(name: str) -> None:
    """Import a module. If that fails halfway, unregister the handlers that it had declared."""
    known = set(_handlers)
    try:
        importlib.import_module(name)
    except BaseException:
        for topic in set(_handlers) - known:
            if _handlers[topic].__module__ not in sys.modules:
                del _handlers[topic]
        raise


def autodiscover() -> None:
    """Import the `handlers` module of each installed app."""
    global _autodiscovered  # noqa: PLW0603 - set once, when Django has loaded the apps
    for app in apps.get_app_configs():
        # The modules of that name in Django's own apps are slow to import, and declare nothing.
        if not app.name.startswith("django.") and _has_handlers(app):
            importlib.import_module(f"{app.name}.handlers")
    _autodiscovered = True


def warn_if_unhandled(topic: str) -> None:
    """Log a warning, once per topic, if the topic has no handler and may be a typo.

    A project without any handlers is assumed to publish for another project's workers.
    """
    if topic in _handlers or not _autodiscovered or topic in _warned_topics:
        return
    if all(get_dotted_path(instance).startswith("groupqueue.") for instance in _handlers.values()):
        return  # The built-in task handlers don't count.
    if len(_warned_topics) < MAX_WARNED_TOPICS:
        _warned_topics.add(topic)
        if discovery.may_declare(topic):  # Publishing must not import project code.
            return
        log.warning(
            "Publishing to topic %r, which has no handler in this project",
            topic,
            extra={"action": "unknown_topic_published", "topic": topic},
        )


def _reject_second_handler(existing: Entry, new: Entry, sites: Sequence[CallSite]) -> None:
    """Raise HandlerError unless `new` is a reloaded copy of `existing`, judging by their names."""
    first = existing.where
    second = new.where
    # All functions that a decorator wraps without functools.wraps have the same name, such as
    # "timed.<locals>.wrapper". Tell them apart by where they were declared.
    is_ambiguous = first == second and "<" in first
    if is_ambiguous and wrapped_callables(existing.function) != wrapped_callables(new.function):
        for old_site, new_site in zip(_declared_at[new.topic], sites, strict=True):
            if old_site.differs_from(new_site):
                first += f" at {old_site}"
                second += f" at {new_site}"
                break
    if first != second:
        raise HandlerError(
            f"topic {new.topic!r} has two handlers, {first} and {second}:"
            " use a different topic for one of them"
        )


def _has_handlers(app: AppConfig) -> bool:
    return app.module is not None and module_has_submodule(app.module, "handlers")
