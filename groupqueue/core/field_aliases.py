"""Backwards-compatible aliases for renamed fields."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any


def accept_field_alias(named_tuple: Any, alias: str, field: str) -> None:
    """Let a named tuple's constructor and `_replace()` accept `alias` in place of `field`."""

    def wrap(function: Callable[..., Any]) -> Any:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if alias in kwargs:
                if field in kwargs:
                    raise TypeError(f"pass either {field} or its alias {alias}, not both")
                kwargs[field] = kwargs.pop(alias)
            return function(*args, **kwargs)

        return wrapper

    parameters = inspect.signature(named_tuple.__new__).parameters
    added = parameters[field].replace(name=alias, kind=inspect.Parameter.KEYWORD_ONLY)
    constructor = wrap(named_tuple.__new__)
    constructor.__signature__ = inspect.Signature([*parameters.values(), added])
    named_tuple.__new__ = staticmethod(constructor)
    named_tuple._replace = wrap(named_tuple._replace)
