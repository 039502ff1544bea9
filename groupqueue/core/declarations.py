"""Source locations of handler declarations, for functions whose names are ambiguous."""

from __future__ import annotations

from types import CodeType, FrameType
from typing import NamedTuple


class CallSite(NamedTuple):
    """A line of code in one execution of its module."""

    code: CodeType
    line: int

    def __str__(self) -> str:
        return f"{self.code.co_filename}:{self.line}"

    def differs_from(self, other: CallSite) -> bool:
        """Return whether two sites differ, allowing for lines to move when a module is reloaded."""
        if self.code is other.code:
            return self.line != other.line
        ours, theirs = ((code.co_filename, code.co_qualname) for code in (self.code, other.code))
        return ours != theirs


def call_sites(frame: FrameType) -> tuple[CallSite, CallSite]:
    """Return the line that a frame is running, and the module-level statement that led to it.

    The second tells apart declarations that a project makes through a decorator of its own.
    """
    outer = frame
    while outer.f_code.co_name != "<module>" and outer.f_back:
        outer = outer.f_back
    return CallSite(frame.f_code, frame.f_lineno), CallSite(outer.f_code, outer.f_lineno)
