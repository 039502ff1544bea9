"""Wait for replicas to acknowledge a script's writes, as required by the CONFIRM setting."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import redis

from groupqueue.core.calls import ScriptCall
from groupqueue.core.messages import Envelope
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.transport.deadlines import current_waits
from groupqueue.transport.error_translation import ASK, translate_error

Command = Sequence[str | bytes]

# Both are well below the corresponding socket timeout.
WAIT_MS = 2000
FAIL_FAST_WAIT_MS = 500
# The shorter timeout for the remaining nodes after one node has timed out during a commit. It is
# long enough for a healthy replica.
SHORT_WAIT_MS = 100

# WAIT only covers the replication stream up to the connection's last write. A script writes nothing
# if an earlier attempt or another process already did its work, and WAIT would then guarantee
# nothing. This script forces a write without leaving a key behind.
_DUMMY_WRITE = """#!lua flags=allow-oom
local key = KEYS[1] .. ":confirming"
redis.call("SET", key, "")
return redis.call("DEL", key)
"""


class Unconfirmed(NotConfirmed):
    """A call succeeded on the primary, but too few replicas acknowledged it."""

    def __init__(self, reason: str, result: Any) -> None:
        super().__init__(reason)
        self.result = result

    def __str__(self) -> str:
        return (
            f"the CONFIRM requirement was not met: {self.reason}; the write may be lost in a"
            " failover"
        )

    def as_publish_error(self, envelopes: Sequence[Envelope]) -> NotConfirmed:
        """Return a NotConfirmed error with the ids that the publish would have returned."""
        ids = [self.result.get(index, envelope.id) for index, envelope in enumerate(envelopes)]
        return NotConfirmed(self.reason, ids)


class Confirmation:
    """Builds the commands that confirm a call's replication, and checks their replies."""

    def __init__(
        self, call: ScriptCall[Any], replicas: int, node: Callable[[], Hashable], *, fail_fast: bool
    ) -> None:
        """Prepare to confirm a call.

        `node` returns the shard's current primary. It is a function because a cluster redirect can
        change the primary during the call.
        """
        self._call = call
        self._replicas = replicas
        self._wait_ms = FAIL_FAST_WAIT_MS if fail_fast else WAIT_MS
        self._node = node
        # A call with an explicit replica count always uses the full timeout.
        waits = None if call.replicas else current_waits.get()
        self._lagging = waits.lagging_nodes if waits else None
        if self._lagging:
            self._wait_ms = SHORT_WAIT_MS

    def commands(self, script: Command) -> list[Command]:
        """Return the commands to send in one round trip."""
        if self._lagging and self._node() in self._lagging:
            return [script]
        write = ("EVAL", _DUMMY_WRITE, "1", self._call.prefix)
        return [script, write, ("WAIT", str(self._replicas), str(self._wait_ms))]

    def reply(self, replies: Sequence[Any]) -> Any:
        """Return the script's reply, given the reply or error for each of the commands.

        If the script failed, raise its error. If too few replicas acknowledged it, raise
        Unconfirmed.
        """
        reply, *rest = replies
        error = next((item for item in rest if isinstance(item, Exception)), None)
        # Do this even after NOSCRIPT or a rejection, so that the retry doesn't wait again.
        if self._lagging is not None and rest and error is None and rest[-1] < self._replicas:
            self._lagging.add(self._node())
        if isinstance(reply, Exception):
            raise reply
        if not rest:
            reason = f"fewer than {self._replicas} replicas acknowledged the write in time"
        elif error is None:
            if rest[-1] >= self._replicas:
                return reply
            reason = (
                f"{rest[-1]} of {self._replicas} replicas acknowledged the write within"
                f" {self._wait_ms} ms"
            )
        elif isinstance(error, ASK) or isinstance(translate_error(error), ServerUnavailable):
            # Treat this as a lost reply: only a retry shows whether a new primary has the write.
            raise redis.ConnectionError(f"no reply to WAIT: {error}") from error
        else:
            reason = f"could not wait for replicas ({error})"
        raise Unconfirmed(reason, self._call.decode(reply))
