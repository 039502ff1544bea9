"""How do functions that take **options show type checkers, editors and help() which there are?

They show the parameters of the class that they make of their arguments.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


def copy_signature(made: Callable[P, object]) -> Callable[[Callable[..., R]], Callable[P, R]]:
    """Let a function show the parameters of the class `made`; a decorator."""

    def decorate(function: Callable[..., R]) -> Callable[P, R]:
        shown: Callable[P, R] = _showing(function, inspect.signature(made).parameters.values())
        return shown

    return decorate


def copy_method_signature(
    made: Callable[Concatenate[str, P], object],
) -> Callable[[Callable[..., R]], Callable[Concatenate[Any, P], R]]:
    """The same for a method, without the first parameter, which the method fills in itself."""

    def decorate(method: Callable[..., R]) -> Callable[Concatenate[Any, P], R]:
        itself = inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)
        _, *further = inspect.signature(made).parameters.values()
        shown: Callable[Concatenate[Any, P], R] = _showing(method, [itself, *further])
        return shown

    return decorate


def _showing(function: Any, parameters: Iterable[inspect.Parameter]) -> Any:
    returned = inspect.signature(function).return_annotation
    function.__signature__ = inspect.Signature(list(parameters), return_annotation=returned)
    return function
