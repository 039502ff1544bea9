"""Keep the names of version 0.1 working, without warnings.

Public names don't change (docs/reference/compatibility.md), so `RENAMES` is complete, and no other
class or function needs `accept_old_names`. It rewrites signatures and inspects a stack frame, which
is only known to work for the names below. If you move a class that users can pickle, add its module
to `_MOVED_MODULES`.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
from collections.abc import Callable, Mapping
from inspect import Parameter
from types import ModuleType
from typing import Any, TypeVar

T = TypeVar("T", bound=Callable[..., Any])

RENAMES: Mapping[str, Mapping[str, str]] = {
    # Settings and command options
    "GROUPQUEUE": {
        "FAILOVER_PATIENCE": "FAILOVER_TIMEOUT",
        "OUTAGE_ERRORS": "TRANSIENT_ERRORS",
        "OUTAGE_PATIENCE": "TRANSIENT_RETRY_FOR",
    },
    "group_queues": {
        "--allow-former": "--allow-previous",
        "--refused": "--rejected",
        "--upto": "--cutoff",
        "--why": "--comment",
    },
    "--rejected": {"again": "retry"},
    # Exported types
    "groupqueue": {
        "Agenda": "ScheduledPage",
        "Audit": "IntegrityReport",
        "LetterFilter": "DeadLetterFilter",
        "Letters": "DeadLetterPage",
        "Peeked": "MessagePage",
        "Turned": "FetchResult",
    },
    "groupqueue.testing": {"Ran": "RunResult"},
    # Methods, attributes and arguments
    "get_queue": {"patient": "fail_fast"},
    "Queue": {
        "actions": "audit_log",
        "audit": "check_integrity",
        "find_alike": "suggest_groups",
        "follow": "message_status",
        "follow_many": "message_statuses",
        "held": "blocked_groups",
        "note": "log_action",
        "among": "scan_limit",
        "most_calls": "max_calls",
        "patient": "fail_fast",
        "upto": "cutoff",
        "wanted": "filter",
        "why": "reason",
    },
    "RedisTransport": {
        "breaks_off": "is_wait_interruptible",
        "turn": "fetch",
        "wait_for_hint": "wait_for_wakeup",
        "failover_patience": "failover_timeout",
        "goes_on": "should_continue",
        "hands": "free_threads",
        "patient": "fail_fast",
        "upto_turn": "fetch_number",
        "want": "max_groups",
    },
    "Action": {"verb": "action", "via": "source", "who": "user", "why": "reason"},
    "BulkJob": {"wanted": "filter", "who": "user", "why": "reason"},
    "DeadLetterFilter": {"letter": "dead_letter", "upto": "cutoff"},
    "Delivery": {"place": "lease_key"},
    "Fault": {"is_mendable": "is_repairable", "word": "code"},
    "FetchResult": {"buried": "dead_lettered"},
    "JobView": {"asked": "request", "is_through": "has_applied_changes", "upto": "cutoff"},
    "Lease": {"place": "lane"},
    "NotEmpty": {"ran": "result"},
    "SearchResult": {"looked_at": "scanned"},
    "StaleLease": {"word": "code"},
}
"""For each owner, maps old names to current names."""

# These classes have the same old names as another class.
_SHARED_OWNERS = {"AsyncRedisTransport": "RedisTransport", "PartialQueue": "Queue"}
_INVERTED = {"patient"}  # patient=True means fail_fast=False.
# Pickles refer to a class by the module that defined it.
_MOVED_MODULES = {
    "groupqueue.core.calls.leases_and_heartbeats": "groupqueue.core.calls.worker",
    "groupqueue.core.calls.settlements": "groupqueue.core.settlements",
    "groupqueue.core.inspection.group_and_id_search": "groupqueue.core.inspection.message_finder",
    "groupqueue.core.inspection.group_and_message_details": "groupqueue",
    "groupqueue.core.inspection.search": "groupqueue.core.inspection.message_finder",
    "groupqueue.core.operations.error_summary": "groupqueue.core.inspection.error_summary",
    "groupqueue.core.operations.halted_group_search": "groupqueue",
}


def accept_old_names(target: T) -> T:
    """Add the old names of a function's arguments, or of a class, its members and their arguments.

    An async method prefixed with `a` is renamed like its sync version. A renamed method stays
    unwrapped: only its old name accepts the old arguments. Giving both spellings of an argument
    raises the class's `_conflict_error`, or else TypeError. The members of a direct base class
    whose name ends in `Mixin` count as the class's own.
    """
    owner = _SHARED_OWNERS.get(target.__name__, target.__name__)
    renames = RENAMES.get(owner, {})
    if not isinstance(target, type):
        return _accept_old_arguments(target, renames)  # type: ignore[no-any-return]
    for old, new in (*RENAMES["groupqueue"].items(), *RENAMES["groupqueue.testing"].items()):
        if new == target.__name__:  # Pickles refer to a class by its module and name.
            setattr(sys.modules[target.__module__], old, target)
    _add_old_members(target, renames)
    return target


def get_old_name(owner: str, name: str) -> str:
    """Return the name that something had before it was renamed, or else `name`."""
    return next((old for old, new in RENAMES.get(owner, {}).items() if new == name), name)


def with_old_keys(owner: type, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Key the fields of a class by their original names, which JSON and stored data still use."""
    return {get_old_name(owner.__name__, name): value for name, value in fields.items()}


def describe_conflict(old: str, new: str) -> str:
    """Return the error message for giving both spellings of a name."""
    return f"{old} is the old name of {new}; use only {new}"


def _add_old_members(cls: Any, renames: Mapping[str, str]) -> None:
    constructor = "__new__" if issubclass(cls, tuple) else "__init__"
    mixins = [base for base in cls.__bases__ if base.__name__.endswith("Mixin")]
    members = {name: member for owner in (*mixins, cls) for name, member in vars(owner).items()}
    members[constructor] = getattr(cls, constructor)
    old_names = {prefix + new: prefix + old for old, new in renames.items() for prefix in ("", "a")}
    for name in {*members, *inspect.get_annotations(cls)}:
        member = members.get(name)
        old = old_names.get(name)
        if not inspect.isfunction(member):
            if old:
                setattr(cls, old, _forward_attribute(name))
        elif old:
            setattr(cls, old, _accept_old_arguments(_forward_method(member), renames))
        elif name == "__new__":
            cls.__new__ = staticmethod(_accept_old_arguments(member, renames))
        elif name in ("_replace", "__replace__") and issubclass(cls, tuple):
            # These take the fields as **kwargs, so their signatures need no change.
            if renames:
                setattr(cls, name, _translate_arguments(member, renames))
        elif name == constructor or not name.startswith("_"):
            setattr(cls, name, _accept_old_arguments(member, renames))


def _forward_attribute(name: str) -> property:
    return property(
        lambda self: getattr(self, name),
        lambda self, value: setattr(self, name, value),
        doc=f"Old name of `{name}`.\n\n:meta private:",
    )


def _forward_method(method: Any) -> Any:
    """Look the method up on each call, so that overrides and mocks of it apply."""

    def forward(self: object, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self, method.__name__)(*args, **kwargs)

    wrapper = _wrap_like(method, forward)
    wrapper.__doc__ = f"Old name of `{method.__name__}`.\n\n:meta private:"
    return wrapper


def _accept_old_arguments(function: Any, renames: Mapping[str, str]) -> Any:
    signature = inspect.signature(function)
    parameters = dict(signature.parameters)
    renames = {old: new for old, new in renames.items() if new in parameters}
    if not renames:
        return function
    # Autospecced mocks bind calls to the signature, so it must allow either spelling.
    for old, new in renames.items():
        default = parameters[new].default
        if default is Parameter.empty:
            default = None
        parameters[new] = parameters[new].replace(default=default)
        if old in _INVERTED:
            default = not default
        parameters[old] = Parameter(old, Parameter.KEYWORD_ONLY, default=default)
    # A signature can't have a required positional parameter after an optional one.
    follows_default = False
    for name, parameter in parameters.items():
        if parameter.default is not Parameter.empty:
            follows_default = True
        elif follows_default and parameter.kind is Parameter.POSITIONAL_OR_KEYWORD:
            parameters[name] = parameter.replace(default=None)
    wrapper = _translate_arguments(function, renames)
    wrapper.__signature__ = signature.replace(parameters=list(parameters.values()))
    return wrapper


def _translate_arguments(function: Any, renames: Mapping[str, str]) -> Any:
    parameters = inspect.signature(function).parameters.values()
    positional = [item.name for item in parameters if item.kind is not Parameter.KEYWORD_ONLY]

    def translate(*args: Any, **kwargs: Any) -> Any:
        for old in renames:
            if old not in kwargs:
                continue
            new = renames[old]
            value = kwargs.pop(old)
            # In either spelling, None means that the argument is unset.
            new_value = kwargs.get(new)
            is_given_by_name = new_value is not None and not _is_copied_by_replace(new, new_value)
            if is_given_by_name and value is None:
                continue
            is_given_by_position = new in positional[: len(args)]
            if is_given_by_name or is_given_by_position:
                instance = args[0] if args else None
                error_class = getattr(instance, "_conflict_error", TypeError)
                raise error_class(describe_conflict(old, new))
            kwargs[new] = not value if old in _INVERTED else value
        return function(*args, **kwargs)

    return _wrap_like(function, translate)


def _is_copied_by_replace(field: str, value: object) -> bool:
    """Return whether `dataclasses.replace()`, rather than its caller, supplied a field.

    It passes every field that its caller didn't name, so an old name arrives with the new one.
    """
    caller = sys._getframe(2)  # The caller of translate().
    if caller.f_globals.get("__name__") != "dataclasses":
        return False
    original = caller.f_locals[caller.f_code.co_varnames[0]]  # The first argument of replace().
    return getattr(original, field) is value


def _wrap_like(function: Any, wrapper: Callable[..., Any]) -> Any:
    async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
        return await wrapper(*args, **kwargs)

    is_async = inspect.iscoroutinefunction(function)
    return functools.wraps(function)(async_wrapper if is_async else wrapper)


def _import_moved_class(module: str, name: str) -> Any:
    if name.startswith("_"):  # Tools that inspect all modules must not trigger an import.
        raise AttributeError(name)
    return getattr(importlib.import_module(module), name)


for _old, _new in _MOVED_MODULES.items():
    sys.modules[_old] = ModuleType(_old)
    vars(sys.modules[_old])["__getattr__"] = functools.partial(_import_moved_class, _new)
