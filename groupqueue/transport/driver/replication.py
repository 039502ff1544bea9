"""How does a caller learn that replicas have what a script has stored? The setting CONFIRM."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import redis

from groupqueue.core.calls import ScriptCall
from groupqueue.core.messages import Envelope
from groupqueue.core.replication_timeout import lagging_nodes
from groupqueue.exceptions import NotConfirmed, ServerUnavailable
from groupqueue.transport.errors import ASK, translated

Command = Sequence[str | bytes]

SCRIPTS = frozenset({"publish", "publish_with", "pack", "unpack", "layout"})
"""Those whose loss loses messages. A lost settlement only has a message delivered again."""

# Both are well below the time after which a server counts as gone.
WAIT_MS = 2000
IMPATIENT_WAIT_MS = 500
# For the other nodes of a commit in which one has timed out. Enough for a healthy replica.
SHORT_WAIT_MS = 100

# WAIT covers the stream of replication up to its connection's last write. A script that finds its
# work done, by an earlier attempt or another process, writes nothing, and WAIT would vouch for
# nothing. So this writes, and leaves no key.
_WRITE = """#!lua flags=allow-oom
local key = KEYS[1] .. ":confirming"
redis.call("SET", key, "")
return redis.call("DEL", key)
"""


class Unconfirmed(NotConfirmed):
    """A call has been carried out, and has a result, but too few replicas are known to have it."""

    def __init__(self, reason: str, result: Any) -> None:
        super().__init__(reason)
        self.result = result

    def __str__(self) -> str:
        return f"CONFIRM is not met: {self.reason}; what the call has written may be lost"

    def of_publishing(self, envelopes: Sequence[Envelope]) -> NotConfirmed:
        """Return the error of a publish, with the ids that it would have returned."""
        ids = [self.result.get(number, each.id) for number, each in enumerate(envelopes)]
        return NotConfirmed(self.reason, ids)


class Confirmation:
    """What follows one call's script on its connection, and what the replies come to."""

    def __init__(
        self, call: ScriptCall[Any], replicas: int, node: Callable[[], Hashable], *, patient: bool
    ) -> None:
        """`node` identifies the shard's current primary, which a redirection may change."""
        self._call = call
        self._replicas = replicas
        self._wait_ms = WAIT_MS if patient else IMPATIENT_WAIT_MS
        self._node = node
        # A call that names its own number of replicas always waits in full.
        self._lagging = None if call.replicas else lagging_nodes.get()
        if self._lagging:
            self._wait_ms = SHORT_WAIT_MS

    def commands(self, script: Command) -> list[Command]:
        """Return all that is sent, in one round trip."""
        if self._lagging and self._node() in self._lagging:
            return [script]
        write = ("EVAL", _WRITE, "1", self._call.prefix)
        return [script, write, ("WAIT", str(self._replicas), str(self._wait_ms))]

    def reply(self, outcomes: Sequence[Any]) -> Any:
        """Return the script's reply, given the reply or the error of each command.

        Raises the script's error, or Unconfirmed.
        """
        reply, *later = outcomes
        error = next((each for each in later if isinstance(each, Exception)), None)
        # Even after NOSCRIPT or a rejection, so that the retry doesn't wait a second time.
        if self._lagging is not None and later and error is None and later[-1] < self._replicas:
            self._lagging.add(self._node())
        if isinstance(reply, Exception):
            raise reply
        if not later:
            reason = f"fewer than {self._replicas} replicas answered in time"
        elif error is None:
            if later[-1] >= self._replicas:
                return reply
            reason = f"{later[-1]} of {self._replicas} replicas answered within {self._wait_ms} ms"
        elif isinstance(error, ASK) or isinstance(translated(error), ServerUnavailable):
            # As after a lost reply: only a repetition shows whether the next primary has it.
            raise redis.ConnectionError(f"no answer about the replicas: {error}") from error
        else:
            reason = f"the replicas could not be asked ({error})"
        raise Unconfirmed(reason, self._call.decode(reply))
