"""How is each queue configured? The setting GROUPQUEUE, checked once and frozen.

This module alone reads Django's settings, and never connects to anything. The keys of a queue and
their values are in conf/schema.py.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from django.conf import settings
from django.core.signals import setting_changed

from groupqueue import key_isolation
from groupqueue.conf.schema import KEYS, REQUIRED, TASK_KEYS, Connection, Retention
from groupqueue.core import validators
from groupqueue.core.codec import Codec
from groupqueue.core.keys import shard_prefix
from groupqueue.core.messages import DedupBy
from groupqueue.core.rates import Rates
from groupqueue.core.retries import OUTAGE_SECONDS, RetryPolicy
from groupqueue.core.router import Shards
from groupqueue.exceptions import ConfigurationError, UnknownQueue

Arrival = Literal["fair", "front"]
ResetCallback = Callable[[], object]
ConnectionKind = Literal["callable", "embedded", "url", "alias", "dotted path"]
PENDING_RESULT_RETENTION_SECONDS = 30 * 24 * 3600.0
"""The result of a task that neither runs nor ends is kept for so long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueConfig:
    """The configuration of one queue."""

    name: str
    # Left out of the repr: a URL may contain a password.
    connection: Connection = field(repr=False)
    prefix: str
    """What the names of its first shard's keys begin with, such as `gq:{default:0}`."""
    shards: Shards = field(repr=False, compare=False)
    visibility_timeout: float
    default_priority: int
    priority_share: float
    high_ratio: float | None
    priority_threshold: int | None
    policy: RetryPolicy
    arrival: Arrival
    max_group_depth: int | None
    rates: Rates
    dead_retention: Retention
    dedup_window: float
    dedup_by: DedupBy
    max_payload_bytes: int
    codec: Codec = field(repr=False)
    handler_timeout: float | None
    failover_patience: float
    confirm: int
    middleware: tuple[Any, ...] = ()
    show_payloads: bool | Callable[[str, Any], Any] = True
    outbox: tuple[str, ...] = ()
    """The databases that keep what is published in their transactions until the queue has it."""
    inbox_retention: float = 86400


class TaskOptions(NamedTuple):
    """The OPTIONS of a backend for Django's tasks."""

    on_commit: bool
    result_retention: float

    def kept_ms(self, waits_seconds: float = 0.0, *, is_over: bool) -> int:
        """Return how long a result is kept from now on, given how long its task waits at least."""
        seconds = self.result_retention
        if not is_over:
            seconds = max(seconds, PENDING_RESULT_RETENTION_SECONDS) + max(waits_seconds, 0.0)
        return round(seconds * 1000)


class SettingProblem(NamedTuple):
    """One thing that is wrong with the setting, and how to put it right."""

    text: str
    hint: str


def get_config(queue: str = "default") -> QueueConfig:
    """Return the configuration of a queue.

    Raises UnknownQueue when the setting does not name it, and ConfigurationError when anything in
    GROUPQUEUE is wrong, even in another queue.
    """
    try:
        return _configs[queue]
    except (KeyError, TypeError):
        # The setting has not been read yet, or it has no such queue.
        configs = _loaded()
    if queue in list(configs):  # In a list: a dict raises TypeError for a name such as [].
        return configs[queue]
    names = ", ".join(repr(name) for name in configs)
    raise UnknownQueue(f"{queue!r} is not a queue of the setting GROUPQUEUE, which has {names}")


def configured_queues() -> tuple[str, ...]:
    """Return the names of all queues, in the setting's order."""
    return tuple(_loaded())


def get_errors() -> list[SettingProblem]:
    """Return everything that is wrong with the setting; an empty list when it is right."""
    return _read()[1]


def reset() -> None:
    """Read the setting anew when it is needed next."""
    _configs.clear()
    for callback in _reset_callbacks:
        callback()


def on_reset(callback: ResetCallback) -> ResetCallback:
    """Call a function whenever the setting changes, as it does in tests; a decorator."""
    if callback not in _reset_callbacks:
        _reset_callbacks.append(callback)
    return callback


def checked(key: str, path: str, value: object) -> Any:
    """Check a value by the rules of a queue's key; return it ready for use.

    For options elsewhere, such as a handler's. Raises ConfigurationError naming path and value.
    """
    return KEYS[key].check(path, value)


def connection_kind(connection: Connection) -> ConnectionKind:
    """Say what a CONNECTION is; a name without a dot is a cache alias."""
    if not isinstance(connection, str):
        return "callable"
    if "://" in connection:
        return "embedded" if connection.startswith("embedded://") else "url"
    return "dotted path" if "." in connection else "alias"


def cache_backends() -> dict[str, str]:
    """Return the dotted path of each cache's backend, by the cache's alias."""
    caches: Mapping[str, Mapping[str, Any]] = settings.CACHES
    return {alias: str(cache.get("BACKEND", "")) for alias, cache in caches.items()}


def cache_locations(alias: str) -> list[tuple[str, Mapping[str, Any]]]:
    """Return each LOCATION of a cache with the cache's OPTIONS; none if there is no such cache."""
    cache: Mapping[str, Any] = settings.CACHES.get(alias, {})
    location = cache.get("LOCATION") or ()
    # For Django's own backend and for django-redis one str may list several URLs.
    urls = re.split("[;,]", location) if isinstance(location, str) else location
    return [(str(url), cache.get("OPTIONS") or {}) for url in urls]


def monitoring_token() -> str:
    """Return what monitoring has to show on the web side; empty if no token opens it."""
    token: object = getattr(settings, "GROUPQUEUE_MONITORING_TOKEN", None) or ""
    if not isinstance(token, str):
        raise ConfigurationError(
            f"GROUPQUEUE_MONITORING_TOKEN must be a str, not {type(token).__name__}"
        )
    return token


def task_backends() -> dict[str, Mapping[str, Any]]:
    """Return the backends of the setting TASKS that are ours."""
    return {
        alias: given
        for alias, given in _backends().items()
        if str(given.get("BACKEND", "")).startswith("groupqueue.tasks.")
    }


def task_options(alias: str) -> TaskOptions:
    """Return the OPTIONS of a backend for tasks; raises ConfigurationError when one is wrong."""
    path, given = f"TASKS[{alias!r}]['OPTIONS']", _backends().get(alias, {}).get("OPTIONS", {})
    if not isinstance(given, Mapping):
        raise validators.invalid_value(path, "a dict", given)
    checked_values = {
        name.lower(): key.check(f"{path}[{name!r}]", given.get(name, key.default))
        for name, key in TASK_KEYS.items()
    }
    return TaskOptions(**checked_values)


def task_faults() -> Iterator[SettingProblem]:
    """Return everything that is wrong with our backends of the setting TASKS."""
    meanings = "; ".join(f"{name} is {key.meaning}" for name, key in TASK_KEYS.items())
    queues = configured_queues()
    for alias, given in task_backends().items():
        try:
            task_options(alias)
            validators.reject_unknown_keys(
                f"TASKS[{alias!r}]['OPTIONS']", given.get("OPTIONS", ()), TASK_KEYS
            )
        except ConfigurationError as error:
            yield SettingProblem(str(error), f"{meanings}.")
        for queue in given.get("QUEUES", ["default"]):
            if queue not in queues:
                text = f"TASKS[{alias!r}]['QUEUES'] has {queue!r}, which GROUPQUEUE does not have"
                yield SettingProblem(text, f"The queues are {', '.join(queues)}.")


def _backends() -> Mapping[str, Mapping[str, Any]]:
    setting: object = getattr(settings, "TASKS", None)
    return setting if isinstance(setting, Mapping) else {}


def has_outbox_per_tenant() -> bool:
    """Return whether django-tenants creates the outbox's tables in the tenants' schemas."""
    apps = list(getattr(settings, "TENANT_APPS", ()))
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
        types = getattr(settings, "TENANT_TYPES", {})
        apps = [app for name in types if name != public for app in types[name].get("APPS", ())]
    return any(str(app).startswith("groupqueue.outbox") for app in apps)


def has_outbox() -> bool:
    """Say whether the project has the app whose tables keep messages."""
    return any(str(app).startswith("groupqueue.outbox") for app in settings.INSTALLED_APPS)


def is_aware() -> bool:
    """Say whether the project uses aware datetimes, which USE_TZ decides."""
    return bool(settings.USE_TZ)


def is_debug() -> bool:
    """Say whether the project runs with DEBUG."""
    return bool(settings.DEBUG)


# Reading ------------------------------------------------------------------------------

OUTBOX_ADVICE = "add 'groupqueue.outbox' to INSTALLED_APPS, and run migrate"
_EXAMPLE = 'GROUPQUEUE = {"default": {"CONNECTION": "default"}}'
_configs: dict[str, QueueConfig] = {}
_reset_callbacks: list[ResetCallback] = []


def _loaded() -> dict[str, QueueConfig]:
    if not _configs:
        configs, found = _read()
        if found:
            raise ConfigurationError(found[0].text)
        _configs.update(configs)
    return _configs


def _read() -> tuple[dict[str, QueueConfig], list[SettingProblem]]:
    setting: object = getattr(settings, "GROUPQUEUE", None)
    if setting is None:
        text = f"the setting GROUPQUEUE is missing; add {_EXAMPLE}"
        return {}, [SettingProblem(text, "CONNECTION is " + KEYS["CONNECTION"].meaning)]
    if not isinstance(setting, Mapping) or not setting:
        text = f"GROUPQUEUE must be a dict of queues, not {type(setting).__name__}"
        if setting == {}:
            text = "GROUPQUEUE must have at least one queue"
        return {}, [SettingProblem(text, f"For example {_EXAMPLE}")]
    if setting.keys() <= KEYS.keys():
        text = "GROUPQUEUE must be a dict of queues, each with its own dict of keys"
        return {}, [SettingProblem(text, f"Put the keys under a queue's name, as in {_EXAMPLE}")]
    configs, found = {}, []
    for name, given in setting.items():
        config, wrong = _read_queue(name, given)
        found += wrong
        if config is not None:
            configs[config.name] = config
    return configs, found


def _read_queue(name: object, given: object) -> tuple[QueueConfig | None, list[SettingProblem]]:
    path = f"GROUPQUEUE[{name!r}]"
    if not isinstance(name, str):
        return None, [
            SettingProblem(f"{path}: a queue's name is a str, not {name!r}", "Rename the queue.")
        ]
    if not isinstance(given, Mapping):
        # Of the value only its type: it may be a URL with a password.
        text = f"{path} must be a dict of keys such as CONNECTION, not {type(given).__name__}"
        return None, [SettingProblem(text, f"For example {_EXAMPLE}")]
    found: list[SettingProblem] = []
    try:
        shard_prefix(name)
    except ConfigurationError as error:
        found.append(SettingProblem(f"{path}: {error}", "Rename the queue."))
    for key in given:
        try:
            validators.reject_unknown_keys(path, [key], KEYS)
        except ConfigurationError as error:
            found.append(SettingProblem(str(error), f"The keys are {', '.join(KEYS)}."))
    checked_values: dict[str, Any] = {}
    for key, row in KEYS.items():
        value = given.get(key, row.default)
        try:
            if value is REQUIRED:
                raise ConfigurationError(f"{path} needs the key {key!r}")
            checked_values[key] = row.check(f"{path}[{key!r}]", value)
        except ConfigurationError as error:
            found.append(SettingProblem(str(error), f"{key} is {row.meaning}."))
    if not found:
        found += _contradictions(path, checked_values)
    return (None if found else _config(name, checked_values, given.keys())), found


def _contradictions(path: str, given: Mapping[str, Any]) -> Iterable[SettingProblem]:
    """Find keys whose values are right by themselves, but contradict each other."""
    if (given["HIGH_RATIO"] is None) != (given["PRIORITY_THRESHOLD"] is None):
        text = f"{path} needs both 'HIGH_RATIO' and 'PRIORITY_THRESHOLD', or neither"
        yield SettingProblem(text, f"HIGH_RATIO is {KEYS['HIGH_RATIO'].meaning}.")
    if given["OUTBOX"] and not has_outbox():
        yield SettingProblem(f"{path}['OUTBOX'] needs an app: {OUTBOX_ADVICE}", f"{OUTBOX_ADVICE}.")


def _config(name: str, given: Mapping[str, Any], said: Collection[str]) -> QueueConfig:
    """Make a configuration of checked values; `said` are the keys that the setting has."""
    outage_seconds = given["OUTAGE_PATIENCE"]
    if outage_seconds is None and "MAX_ATTEMPTS" not in said:
        outage_seconds = given["MAX_BLOCK"] or OUTAGE_SECONDS
    return QueueConfig(
        name=name,
        connection=given["CONNECTION"],
        prefix=shard_prefix(name, prefix=_key_prefix(given)),
        shards=Shards(name, given["SHARDS"], prefix=_key_prefix(given)),
        visibility_timeout=given["VISIBILITY_TIMEOUT"],
        default_priority=given["DEFAULT_PRIORITY"],
        priority_share=given["PRIORITY_SHARE"],
        high_ratio=given["HIGH_RATIO"],
        priority_threshold=given["PRIORITY_THRESHOLD"],
        policy=RetryPolicy(
            max_attempts=given["MAX_ATTEMPTS"],
            max_crashes=given["MAX_CRASHES"],
            max_block_seconds=given["MAX_BLOCK"],
            outage_seconds=outage_seconds,
            outage_errors=given["OUTAGE_ERRORS"],
            on_exhausted=given["ON_EXHAUSTED"],
            **given["BACKOFF"],
        ),
        arrival=given["ARRIVAL"],
        max_group_depth=given["MAX_GROUP_DEPTH"],
        rates=given["RATE"],
        dead_retention=given["DEAD_RETENTION"],
        dedup_window=given["DEDUP_WINDOW"],
        dedup_by=given["DEDUP_BY"],
        max_payload_bytes=given["MAX_PAYLOAD_BYTES"],
        codec=given["CODEC"],
        handler_timeout=given["HANDLER_TIMEOUT"],
        failover_patience=given["FAILOVER_PATIENCE"],
        confirm=given["CONFIRM"],
        middleware=given["MIDDLEWARE"],
        show_payloads=given["SHOW_PAYLOADS"],
        outbox=given["OUTBOX"],
        inbox_retention=given["INBOX_RETENTION"],
    )


def _key_prefix(given: Mapping[str, Any]) -> str:
    """Return what keys begin with: in tests a name that no site and no other run uses."""
    run = key_isolation.current()
    if not run:
        return str(given["PREFIX"])
    # It begins as the site's does, so that the same ACL rule permits it.
    return given["TEST"] or f"{given['PREFIX']}:{run}"


def _reset(*, setting: str, **_kwargs: object) -> None:
    # CACHES as well: a CONNECTION may be a cache alias.
    if setting in ("GROUPQUEUE", "CACHES"):
        reset()


setting_changed.connect(_reset, dispatch_uid="groupqueue.conf")
