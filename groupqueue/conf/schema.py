"""Which keys may a queue have in the setting GROUPQUEUE, and which values may they have?

A check looks at a value's type and shape, and imports the codec; it never connects to anything.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, unwrap
from typing import Any, NamedTuple, cast

from django.db import DEFAULT_DB_ALIAS, connections
from django.utils.module_loading import import_string

from groupqueue.core import validators
from groupqueue.core.codec import Codec
from groupqueue.core.keys import DEFAULT_PREFIX, NAME_PATTERN, NAME_RULE
from groupqueue.core.message_options import DEDUP_BY
from groupqueue.core.messages import HIGHEST_TIER, LOWEST_TIER
from groupqueue.core.rates import Rate, Rates, parse_rate
from groupqueue.core.retries import EXHAUSTED_POLICIES, FAILOVER_SECONDS, MAX_FAILOVER_SECONDS
from groupqueue.core.topology import MAX_SHARDS
from groupqueue.exceptions import ConfigurationError, InvalidArgument

Connection = str | Callable[..., Any]

LARGEST_PAYLOAD_BYTES = 256 * 1024 * 1024
_URL_SCHEMES = ("redis", "rediss", "unix", "embedded", "redis+cluster", "rediss+cluster")
REQUIRED = object()
"""The default of a key that every queue must have."""


class Retention(NamedTuple):
    """Which dead letters workers throw away: old ones, and the oldest of too many."""

    max_age_seconds: float | None = None
    """How long each one is kept; None for ever."""
    max_count: int | None = None
    """How many are kept; None for all."""


class Key(NamedTuple):
    """One key of a queue's settings."""

    default: object
    check: validators.Validator
    meaning: str


def _connection(path: str, value: object) -> Connection:
    if callable(value):
        return value
    # The value itself is never shown: it may contain a password.
    if not isinstance(value, str) or not value.strip():
        raise ConfigurationError(
            f"{path} must be a cache alias, a redis:// or embedded:// URL, a dotted path or a"
            f" callable, not {type(value).__name__ if value != '' else 'an empty str'}"
        )
    scheme, separator, rest = value.partition("://")
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9+.\-]*" if separator else r"[\w.\-]+", scheme):
        raise ConfigurationError(
            f"{path} must be a cache alias, a URL or a dotted path; the str of"
            f" {len(value)} characters is neither"
        )
    if separator and scheme not in _URL_SCHEMES:
        known = ", ".join(f"{scheme}://" for scheme in _URL_SCHEMES)
        raise ConfigurationError(f"{path} must be a URL of {known}, not of {scheme}://")
    if separator and not rest:
        raise ConfigurationError(f"{path} must say what follows {value!r}: a host or a directory")
    return value


def _imported(path: str, value: str) -> object:
    """Return what a dotted path stands for."""
    try:
        return import_string(value)
    except ImportError as error:
        raise ConfigurationError(f"{path}: {value!r} cannot be imported: {error}") from error


def _error_classes(path: str, value: object) -> tuple[type[BaseException], ...]:
    if not isinstance(value, list | tuple | set | frozenset):
        raise validators.invalid_value(
            path, "a list of exception classes or their dotted paths", value
        )
    return tuple(_error_class(path, one) for one in value)


def _error_class(path: str, value: object) -> type[BaseException]:
    found = _imported(path, value) if isinstance(value, str) else value
    if isinstance(found, type) and issubclass(found, BaseException):
        return found
    raise validators.invalid_value(path, "made of exception classes or their dotted paths", value)


def _prefix(path: str, value: object) -> str:
    if isinstance(value, str) and NAME_PATTERN.fullmatch(value):
        return value
    raise validators.invalid_value(path, f"a str of {NAME_RULE}", value)


def _outbox(path: str, value: object) -> tuple[str, ...]:
    """Return the databases whose transactions publish."""
    if isinstance(value, bool):
        return (DEFAULT_DB_ALIAS,) if value else ()
    names = [value] if isinstance(value, str) else value
    if isinstance(names, list | tuple) and names and all(isinstance(each, str) for each in names):
        if unknown := [each for each in names if each not in connections]:
            known = " or ".join(map(repr, connections))
            raise ConfigurationError(f"{path}: DATABASES has {known}, not {unknown[0]!r}")
        return tuple(names)
    raise validators.invalid_value(
        path, "True, False, or databases of DATABASES by their names", value
    )


def _test(path: str, value: object) -> str | None:
    """Return the PREFIX that tests are to use; None for one of their own."""
    if not isinstance(value, Mapping):
        raise validators.invalid_value(path, "a dict such as {'PREFIX': 'gq'}", value)
    validators.reject_unknown_keys(path, value, ("PREFIX",))
    return _prefix(f"{path}['PREFIX']", value["PREFIX"]) if value else None


def _made(path: str, value: object) -> object:
    """Return the object that a dotted path or a class stands for; any other as it is."""
    if isinstance(value, str):
        try:
            value = import_string(value)
        except ImportError as error:
            raise ConfigurationError(f"{path} cannot be imported: {error}") from error
    if isinstance(value, type):
        try:
            value = value()
        except TypeError as error:
            raise ConfigurationError(
                f"{path} names a class that needs arguments ({error}); name an instance"
            ) from error
    return value


def _codec(path: str, value: object) -> Codec:
    made = _made(path, value)
    if callable(getattr(made, "encode", None)) and callable(getattr(made, "decode", None)):
        return cast(Codec, made)
    raise validators.invalid_value(
        path, "a codec with encode and decode, or the dotted path of one", value
    )


def _middleware(path: str, value: object) -> tuple[Any, ...]:
    if not isinstance(value, list | tuple):
        raise validators.invalid_value(path, "a list of middleware, or of dotted paths", value)
    return tuple(_one_middleware(f"{path}[{place}]", each) for place, each in enumerate(value))


def _one_middleware(path: str, value: object) -> object:
    made = _made(path, value)
    methods = [getattr(made, name, None) for name in ("handling", "publishing")]
    functions = [unwrap(method) for method in methods if callable(method)]
    if not functions:
        demand = "an object with handling or publishing, its class, or the dotted path of one"
        raise validators.invalid_value(path, demand, value)
    is_async = any(iscoroutinefunction(each) or isasyncgenfunction(each) for each in functions)
    if is_async or any(map(isgeneratorfunction, methods)):
        raise ConfigurationError(
            f"{path}: write its methods with def, for async handlers as well, and"
            " @contextlib.contextmanager above handling"
        )
    for name in ("required", "uses_database"):
        validators.boolean(f"{path}.{name}", getattr(made, name, False))
    headers = getattr(made, "partition_headers", ())
    is_collection = isinstance(headers, list | tuple | set | frozenset)
    if not is_collection or not all(isinstance(header, str) for header in headers):
        raise validators.invalid_value(
            f"{path}.partition_headers", "a list of header names", headers
        )
    return made


def _show_payloads(path: str, value: object) -> bool | Callable[[str, Any], Any]:
    found = value
    if isinstance(value, str) and "." in value:
        found = _imported(path, value)
    if isinstance(found, bool) or callable(found):
        return cast("bool | Callable[[str, Any], Any]", found)
    raise validators.invalid_value(path, "True, False, or a function or its dotted path", value)


def _rate(path: str, value: object) -> Rates:
    if value is None:
        return Rates()
    if isinstance(value, str):
        return Rates(_parsed(path, value))
    if not isinstance(value, Mapping) or not value:
        raise validators.invalid_value(
            path, "a rate such as '10/m', or {'queue': …, 'group': …}", value
        )
    validators.reject_unknown_keys(path, value, Rates._fields)
    return Rates(**{name: _parsed(f"{path}[{name!r}]", rate) for name, rate in value.items()})


def _parsed(path: str, value: object) -> Rate:
    if not isinstance(value, str):
        raise validators.invalid_value(path, "a rate such as '10/m'", value)
    try:
        return parse_rate(value)
    except InvalidArgument as error:
        raise ConfigurationError(f"{path}: {error}") from error


def _retention(path: str, value: object) -> Retention:
    if value is None:
        return Retention()
    if not isinstance(value, Mapping) or not value:
        raise validators.invalid_value(path, "{'age': seconds, 'count': …} or one of them", value)
    validators.reject_unknown_keys(path, value, ("age", "count"))
    age, count = value.get("age"), value.get("count")
    return Retention(
        None if age is None else validators.long_seconds(f"{path}['age']", age),
        None if count is None else _at_least_one(f"{path}['count']", count),
    )


_tier = validators.integer(
    f"an integer from {LOWEST_TIER} to {HIGHEST_TIER}", low=LOWEST_TIER, high=HIGHEST_TIER
)
_share = validators.number("a number from 0 to 1", low=0, high=1)
_at_least_one = validators.integer("an integer of at least 1", low=1)

KEYS: Mapping[str, Key] = {
    "CONNECTION": Key(
        REQUIRED,
        _connection,
        "where Redis is: a django-redis cache alias, a redis://, rediss://, redis+cluster://,"
        " rediss+cluster:// or unix:// URL, embedded://<directory>, or a callable (or its dotted"
        " path) that returns a client",
    ),
    "PREFIX": Key(
        DEFAULT_PREFIX,
        _prefix,
        "what the names of all keys in Redis begin with; projects that share a database need one"
        f" each, of {NAME_RULE}",
    ),
    "SHARDS": Key(
        1,
        validators.integer(f"an integer from 1 to {MAX_SHARDS}", low=1, high=MAX_SHARDS),
        "over how many shards the groups are spread, which a cluster keeps on different servers",
    ),
    "VISIBILITY_TIMEOUT": Key(
        30, validators.seconds, "seconds that a lease lasts unless its worker renews it"
    ),
    "DEFAULT_PRIORITY": Key(
        LOWEST_TIER, _tier, "the tier of groups published without a priority, 4 the most urgent"
    ),
    "PRIORITY_SHARE": Key(
        0.8, _share, "the share of claims that go by priority; the rest go by waiting time"
    ),
    "HIGH_RATIO": Key(
        None,
        validators.optional(_share),
        "the share of claims restricted to tiers from PRIORITY_THRESHOLD up; None for none",
    ),
    "PRIORITY_THRESHOLD": Key(
        None, validators.optional(_tier), "the lowest tier that HIGH_RATIO's claims may take"
    ),
    "MAX_ATTEMPTS": Key(5, _at_least_one, "how often a handler may fail before ON_EXHAUSTED"),
    "MAX_CRASHES": Key(
        3, _at_least_one, "how many workers may crash with a message before ON_EXHAUSTED"
    ),
    "BACKOFF": Key(
        (1, 300), validators.backoff, "seconds of the first wait after a failure, and the longest"
    ),
    "ON_EXHAUSTED": Key(
        "halt",
        validators.one_of(EXHAUSTED_POLICIES),
        "what happens to an exhausted message: halt stops its group, dead_letter sets it aside,"
        " dead_letter_group sets all messages behind it aside as well",
    ),
    "MAX_BLOCK": Key(
        None,
        validators.optional(validators.seconds),
        "seconds for which retries of a message may block its group before ON_EXHAUSTED;"
        " None for as long as MAX_ATTEMPTS takes",
    ),
    "OUTAGE_PATIENCE": Key(
        None,
        validators.optional(validators.seconds),
        "seconds for which a message is tried again after trouble outside, such as a database or a"
        " partner that cannot be reached; None for an hour, or, where they are set, for what"
        " MAX_ATTEMPTS and MAX_BLOCK allow",
    ),
    "OUTAGE_ERRORS": Key(
        (),
        _error_classes,
        "classes of errors, or their dotted paths, that also tell of trouble outside",
    ),
    "RATE": Key(
        None,
        _rate,
        "how often messages may be delivered: '10/m' in all, or {'queue': '100/s', 'group':"
        " '10/m'}; None for any number",
    ),
    "DEAD_RETENTION": Key(
        None,
        _retention,
        "which dead letters workers throw away: {'age': seconds, 'count': how many to keep};"
        " None for none",
    ),
    "ARRIVAL": Key(
        "fair",
        validators.one_of(("fair", "front")),
        "where a new group begins to wait: behind the other groups, or in front of them",
    ),
    "MAX_GROUP_DEPTH": Key(
        None,
        validators.optional(_at_least_one),
        "how many messages may wait in one group; None for any number",
    ),
    "DEDUP_WINDOW": Key(
        300, validators.seconds, "seconds for which a dedup_key is remembered, as in SQS FIFO"
    ),
    "DEDUP_BY": Key(
        "content",
        validators.one_of(DEDUP_BY),
        "what makes a message with a known dedup_key a duplicate: equal content, or the key alone",
    ),
    "MAX_PAYLOAD_BYTES": Key(
        1024 * 1024,
        validators.integer(
            f"an integer from 1 to {LARGEST_PAYLOAD_BYTES}", low=1, high=LARGEST_PAYLOAD_BYTES
        ),
        "the largest encoded message",
    ),
    "CODEC": Key(
        "groupqueue.core.codec.JSONCodec", _codec, "a codec, its class, or the dotted path of one"
    ),
    "HANDLER_TIMEOUT": Key(
        None,
        validators.optional(validators.seconds),
        "seconds a handler may take; None for no limit",
    ),
    "MIDDLEWARE": Key(
        (),
        _middleware,
        "what surrounds calls of handlers and adds headers to messages: a list of dotted paths,"
        " classes or instances, the outermost first",
    ),
    "SHOW_PAYLOADS": Key(
        True,
        _show_payloads,
        "what the admin shows of payloads to those who may see them: True for all, False for"
        " nothing, or a function that gets topic and payload and returns what to show",
    ),
    "OUTBOX": Key(
        False,
        _outbox,
        "whether what is published in a transaction is kept in its database until Redis has it:"
        " True for the database 'default', or a list of databases; needs the app groupqueue.outbox",
    ),
    "INBOX_RETENTION": Key(
        86400,
        validators.long_seconds,
        "minimum number of seconds to keep the record of a message that was handled with once",
    ),
    "FAILOVER_PATIENCE": Key(
        FAILOVER_SECONDS,
        validators.number(f"0 to {MAX_FAILOVER_SECONDS} seconds", low=0, high=MAX_FAILOVER_SECONDS),
        "seconds for which a call waits for a new primary or a moving slot, in a cluster and with"
        " Sentinel",
    ),
    "CONFIRM": Key(
        0,
        validators.integer("an integer from 0 to 100", low=0, high=100),
        "how many replicas must have a message before publishing returns; 0 for none",
    ),
    "TEST": Key(
        {}, _test, "what differs in tests: {'PREFIX': …}, in place of a new one for each run"
    ),
}

# The OPTIONS of groupqueue.tasks.GroupQueueBackend in the setting TASKS.
TASK_KEYS = {
    "ON_COMMIT": Key(
        True, validators.boolean, "whether a task enqueued in a transaction waits for its commit"
    ),
    "RESULT_RETENTION": Key(
        86400, validators.long_seconds, "seconds for which the result of a finished task is kept"
    ),
}
