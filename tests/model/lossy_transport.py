"""A test transport that can drop replies and lower the scripts' per-call limits."""

from __future__ import annotations

import hashlib
import time
from collections import Counter
from functools import cache
from typing import Any, TypeVar

import redis
from hypothesis import currently_in_test_context, note

from groupqueue.core.calls import ScriptCall
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.redis import RedisTransport
from groupqueue.transport.scripts import Script

T = TypeVar("T")

MAX_PROMOTED, MAX_TRIMMED = 1, 1
"""The lowered per-call limit for promoting messages and trimming dead letters."""

# Sets of (original, replacement) Lua snippets. A set applies only if all of its snippets match.
LIMIT_PATCHES: tuple[tuple[tuple[str, str], ...], ...] = (
    (("DEAD_LETTER_CHUNK_SIZE = 100", "DEAD_LETTER_CHUNK_SIZE = 2"),),
    (("DROP_CHUNK_SIZE = 100", "DROP_CHUNK_SIZE = 2"),),
    (("MAX_DROPPED = 1000", "MAX_DROPPED = 3"),),
    (("_READ_SIZE = 16", "_READ_SIZE = 1"),),
    (("MAX_PROMOTED = 1000", f"MAX_PROMOTED = {MAX_PROMOTED}"),),
    (("MAX_TRIMMED = 500", f"MAX_TRIMMED = {MAX_TRIMMED}"),),
    (("SEARCH_CHUNK_SIZE = 50", "SEARCH_CHUNK_SIZE = 1"),),
    (("#values, 1000 do", "#values, 2 do"), ("start + 999, #values", "start + 1, #values")),
)


class LossyTransport(RedisTransport):
    """A transport that can drop a reply after the server has run the call."""

    def __init__(self, client: redis.Redis, prefix: str) -> None:
        super().__init__(client, prefix)
        self.call_counts: Counter[str] = Counter()
        """Number of calls to each script."""
        self.use_low_limits = False
        """Whether to apply LIMIT_PATCHES to the scripts."""
        self._drop_next_reply = False
        self._dropped_replies: list[Any] = []

    def perform(self, call: ScriptCall[T]) -> T:
        """Record the call and perform it."""
        self.call_counts[call.script] += 1
        if currently_in_test_context():
            note(f"    {call.script} {list(call.arguments)}")  # Printed if the example fails.
        return super().perform(call)

    def perform_with_retry(self, call: ScriptCall[T]) -> T:
        """Drop the call's first reply and return the result of the automatic retry."""
        self._drop_next_reply = True
        return self.perform(call)

    def perform_with_lost_reply(self, call: ScriptCall[T]) -> T:
        """Drop the reply of a call that is never retried, and return the dropped result."""
        try:
            self.perform_with_retry(call)
        except ServerUnavailable:
            return call.decode(self._dropped_replies.pop())
        raise AssertionError(f"{call.script} was unexpectedly retried")

    def _script(self, call: ScriptCall[Any]) -> Script:
        script = super()._script(call)
        return lower_limits(script) if self.use_low_limits else script

    def _execute(self, *command: Any) -> Any:
        reply = super()._execute(*command)
        if self.use_low_limits:
            # Messages published behind a promotion backlog are due in the next millisecond. A
            # full-size promotion takes longer than that; one with low limits may not.
            time.sleep(0.0011)
        if self._drop_next_reply:
            self._drop_next_reply, self._dropped_replies = False, [reply]
            raise redis.ConnectionError("simulated lost reply")
        return reply


@cache
def lower_limits(script: Script) -> Script:
    """Return a copy of a script with lower limits, so that small inputs need several pages."""
    source = script.source
    for patches in LIMIT_PATCHES:
        if all(original in source for original, _ in patches):
            for original, replacement in patches:
                source = source.replace(original, replacement)
    sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
    return Script(script.name, source, sha)
