"""What is between the model's steps and the server? What loses replies, and shortens pages."""

from __future__ import annotations

import hashlib
import time
from collections import Counter
from functools import cache
from typing import Any, TypeVar

import redis
from hypothesis import note

from groupqueue.core.calls import ScriptCall
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.scripts import Script

T = TypeVar("T")

PROMOTED, TRIMMED = 1, 1
"""Messages that join and letters that are thrown away per call, where the bounds are narrow."""

# Texts of the scripts and what is there instead: those of a line all or none.
BOUNDS: tuple[tuple[tuple[str, str], ...], ...] = (
    (
        (
            "DEAD_LETTER_CHUNK_SIZE, DEAD_LETTER_RETRY_MS = 100,",
            "DEAD_LETTER_CHUNK_SIZE, DEAD_LETTER_RETRY_MS = 2,",
        ),
    ),
    (("DROP_CHUNK_SIZE = 100", "DROP_CHUNK_SIZE = 2"),),
    (("MAX_MESSAGES = 10, 1000,", "MAX_MESSAGES = 10, 3,"),),
    (("_READ_SIZE = 16", "_READ_SIZE = 1"),),
    (("MAX_PROMOTED_BYTES = 1000,", f"MAX_PROMOTED_BYTES = {PROMOTED},"),),
    (("MAX_TRIMMED = 500", f"MAX_TRIMMED = {TRIMMED}"),),
    (("SEARCH_CHUNK_SIZE = 1000, 50", "SEARCH_CHUNK_SIZE = 1000, 1"),),
    (("#values, 1000 do", "#values, 2 do"), ("from + 999, #values", "from + 1, #values")),
)


class LossyTransport(RedisTransport):
    """A transport whose next replies get lost after the server has acted, when it is told so."""

    def __init__(self, client: redis.Redis, prefix: str) -> None:
        super().__init__(client, prefix)
        self.performed: Counter[str] = Counter()
        """How often each script was called."""
        self.is_narrow = False
        """Whether scripts do in short pages what they do in long ones."""
        self._is_losing = False
        self._lost: list[Any] = []

    def perform(self, call: ScriptCall[T]) -> T:
        """See RedisTransport."""
        self.performed[call.script] += 1
        note(f"    {call.script} {list(call.arguments)}")  # printed with a life that fails
        return super().perform(call)

    def perform_unheard(self, call: ScriptCall[T]) -> T:
        """Send a call whose reply is lost: it is sent again, and that one's answer returned."""
        self._is_losing = True
        return self.perform(call)

    def send_unheard(self, call: ScriptCall[T]) -> T:
        """Send a call that is not repeated, and whose reply is lost; return what that was."""
        try:
            self.perform_unheard(call)
        except ServerUnavailable:
            return call.decode(self._lost.pop())
        raise AssertionError(f"{call.script} was sent again")

    def _script(self, call: ScriptCall[Any]) -> Script:
        plain = super()._script(call)
        return narrowed(plain) if self.is_narrow else plain

    def _execute(self, *command: Any) -> Any:
        reply = super()._execute(*command)
        if self.is_narrow:
            # Messages published behind a promotion backlog are due in the next millisecond. A
            # full-size promotion takes longer than that; a narrowed one may not.
            time.sleep(0.0011)
        if self._is_losing:
            self._is_losing, self._lost = False, [reply]
            raise redis.ConnectionError("the reply is lost")
        return reply


@cache
def narrowed(plain: Script) -> Script:
    """Return a script that does in a few steps what it would do in one."""
    source = plain.source
    for texts in BOUNDS:
        if all(text in source for text, _ in texts):
            for text, instead in texts:
                source = source.replace(text, instead)
    sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
    return Script(plain.name, source, sha)
