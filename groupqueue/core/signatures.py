"""Give functions that take `**options` a full signature for type checkers, editors and help()."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


def copy_signature(source: Callable[P, object]) -> Callable[[Callable[..., R]], Callable[P, R]]:
    """Return a decorator that gives a function the parameters of `source`."""

    def decorate(function: Callable[..., R]) -> Callable[P, R]:
        decorated: Callable[P, R] = _set_signature(
            function, inspect.signature(source).parameters.values()
        )
        return decorated

    return decorate


def copy_method_signature(
    source: Callable[Concatenate[str, P], object],
) -> Callable[[Callable[..., R]], Callable[Concatenate[Any, P], R]]:
    """Like `copy_signature()` for a method, replacing the first parameter with `self`."""

    def decorate(method: Callable[..., R]) -> Callable[Concatenate[Any, P], R]:
        self_parameter = inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)
        _, *remaining = inspect.signature(source).parameters.values()
        decorated: Callable[Concatenate[Any, P], R] = _set_signature(
            method, [self_parameter, *remaining]
        )
        return decorated

    return decorate


def _set_signature(function: Any, parameters: Iterable[inspect.Parameter]) -> Any:
    return_annotation = inspect.signature(function).return_annotation
    function.__signature__ = inspect.Signature(
        list(parameters), return_annotation=return_annotation
    )
    return function
