"""Source locations of handler declarations, for functions whose names are ambiguous."""

from __future__ import annotations

import contextlib
from functools import partial
from types import CodeType, FrameType, FunctionType, MethodType
from typing import NamedTuple


class CallSite(NamedTuple):
    """A line of source code. If the module is reloaded, the same line gets a new `CallSite`."""

    code: CodeType
    line: int

    def __str__(self) -> str:
        return f"{self.code.co_filename}:{self.line}"

    def differs_from(self, other: CallSite) -> bool:
        """Return whether two call sites are different places in the source code.

        Line numbers are ignored if the module was reloaded, because the lines may have moved.
        """
        if self.code is other.code:
            return self.line != other.line
        ours, theirs = ((code.co_filename, code.co_qualname) for code in (self.code, other.code))
        return ours != theirs


def call_sites(frame: FrameType) -> tuple[CallSite, CallSite]:
    """Return two call sites: the frame's current line, and the module-level line that led to it.

    If a project wraps `@handler` in its own decorator, the first call site is the same for every
    handler. Only the second one tells the handlers apart.
    """
    outer = frame
    while outer.f_code.co_name != "<module>" and outer.f_back:
        outer = outer.f_back
    return CallSite(frame.f_code, frame.f_lineno), CallSite(outer.f_code, outer.f_lineno)


def get_dotted_path(function: object) -> str:
    """Return the dotted path of a function, or the repr of an object without one."""
    module = getattr(function, "__module__", None)
    name = getattr(function, "__qualname__", None)
    return f"{module}.{name}" if module and name else repr(function)


def wrapped_callables(wrapper: object) -> set[object]:
    """Return identifiers for the callables in a function's closure, including nested closures."""
    identities: set[object] = set()
    pending, seen = _captured_by(wrapper), {id(wrapper)}
    while pending:
        value = pending.pop()
        if callable(value) and id(value) not in seen:
            seen.add(id(value))
            if isinstance(value, FunctionType):
                identities.add((value.__code__.co_filename, value.__code__.co_firstlineno))
            else:
                identities.add((value if isinstance(value, type) else type(value)).__qualname__)
            pending += _captured_by(value)
    return identities


def _captured_by(value: object) -> list[object]:
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, partial):
        return [value.func, *value.args, *value.keywords.values()]
    if not isinstance(value, FunctionType):
        return list(getattr(value, "__dict__", {}).values())
    captured = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    for cell in value.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has not been assigned yet.
            captured.append(cell.cell_contents)
    return captured
