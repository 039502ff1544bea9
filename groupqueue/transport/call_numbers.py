"""How does a server know a publish that is repeated after a lost reply from a new one?"""

from __future__ import annotations

from collections import deque

from groupqueue import forks
from groupqueue.core.identifiers import new_id


class CallNumbers:
    """The names under which calls are numbered, so that a repetition is recognised.

    A name has one call under way at a time. A call that ended without an answer keeps
    its name out of use: its command may still arrive. So does a fork: parent and
    child must not count under one name.
    """

    def __init__(self) -> None:
        self._free: deque[tuple[str, int]] = deque()

    def reset(self) -> None:
        """Stop using the current names; called in a forked child."""
        self._free.clear()

    def next_call(self) -> tuple[str, int]:
        """Return a publisher's name and the number of its next call."""
        forks.check()
        try:
            name, sequence = self._free.pop()
        except IndexError:
            return new_id(), 1
        return name, sequence + 1

    def answered(self, name: str, sequence: int) -> None:
        """Put the name back into use."""
        self._free.append((name, sequence))
