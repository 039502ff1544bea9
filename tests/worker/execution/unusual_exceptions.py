"""Exceptions whose classes misbehave."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NoReturn

import pytest
from django.db import OperationalError

from groupqueue import Reject, Retry


def fail(*_: object) -> NoReturn:
    raise RuntimeError("a broken exception class")


def exit_process(*_: object) -> NoReturn:
    raise SystemExit


def unusual(base: type[BaseException] = Exception, *args: object, **members: object) -> Any:
    return type("Unusual", (base,), members)(*args)


def chain(length: int, *, is_circular: bool = False) -> BaseException:
    errors = [unusual(), *(ValueError() for _ in range(length - 1))]
    for error, cause in zip(errors, [*errors[1:], errors[0] if is_circular else None], strict=True):
        error.__cause__ = error.__context__ = cause
    return errors[0]


def nested_groups(depth: int) -> BaseException:
    leaf = inner = ValueError()
    for _ in range(depth):
        inner = ExceptionGroup("inner", [inner])
    leaf.__cause__ = group = unusual(ExceptionGroup, "outer", [inner])
    return group


@dataclasses.dataclass(frozen=True)
class Unusual(Exception):
    code: int = 0


ERRORS: dict[str, Callable[[], BaseException]] = {
    "own cause": lambda: chain(1, is_circular=True),
    "circular causes": lambda: chain(3, is_circular=True),
    "long chain": lambda: chain(1100),
    "circular group": lambda: nested_groups(0),
    "deep group": lambda: nested_groups(1100),
    "str": lambda: unusual(__str__=fail, __repr__=fail),
    "exiting str": lambda: unusual(__str__=exit_process),
    "getattr": lambda: unusual(__getattr__=fail),
    "bool": lambda: unusual(__bool__=fail),
    "empty": lambda: unusual(__len__=lambda _: 0),
    "comparison": lambda: unusual(__eq__=fail, __hash__=None),
    "cause": lambda: unusual(__cause__=property(fail), __context__="text"),
    "errno": lambda: unusual(OSError, [], "text"),
    "args": lambda: unusual(OperationalError, args=property(fail)),
    "surrogate": lambda: unusual(Exception, "\udcff\0"),
    "frozen": Unusual,
    "retry": lambda: unusual(Retry, __init__=lambda _: None),
    "reject": lambda: unusual(Reject, __init__=lambda _: None),
}


every_error = pytest.mark.parametrize("build", ERRORS.values(), ids=ERRORS)
