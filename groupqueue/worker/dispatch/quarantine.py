"""How is a message handled that one more crash would exhaust, so that only its own crash counts?

Alone: such a suspect waits until the messages beside it are settled, then it is handled, and
nothing is claimed before it is settled. While it waits, the server does not count its delivery:
the death of the process would not be its doing.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from groupqueue.core.calls import Settlement
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.in_flight import InFlight

# A second suspect is left to another process, or to this one a little later.
PAUSE_SECONDS = 0.5
# A suspect waits this long for the handlers beside it; then it is handed back for a while, so that
# a long handler does not idle its process.
PATIENCE_SECONDS = 2.0
PARKED_SECONDS = 10.0


class Quarantine:
    """At most one suspect at a time; used by the pump's thread alone."""

    def __init__(
        self, begin: Callable[[InFlight], None], finished: Callable[[InFlight], None]
    ) -> None:
        """`begin` has a message handled; `finished` takes in one that is not to be handled."""
        self._begin = begin
        self._finished = finished
        self._suspect: InFlight | None = None
        self._source: ShardClient | None = None
        self._waits_until = 0.0
        self._has_begun = self._has_ended = False

    @property
    def is_clear(self) -> bool:
        """Whether there is no suspect, so that messages may be claimed."""
        return self._suspect is None

    def add(self, suspect: InFlight, client: ShardClient, *, is_alone: bool) -> None:
        """Let a suspect wait for its turn, or hand it back where there is one already."""
        if self._suspect is not None:
            # Not to be beside the first one even while it waits.
            suspect.settlement = Settlement.release(suspect.lease, PAUSE_SECONDS)
            self._finished(suspect)
            return
        self._suspect, self._source = suspect, client
        self._has_begun = self._has_ended = False
        self._waits_until = time.monotonic() + PATIENCE_SECONDS
        if not is_alone and not client.recount(suspect, is_begun=False):
            self.hand_back(PARKED_SECONDS)

    def tend(self, *, is_alone: bool) -> None:
        """Begin the suspect once nothing is beside it; go on without it once it is settled."""
        suspect, client = self._suspect, self._source
        if suspect is None or client is None:
            return
        if self._has_ended:
            if not client.awaits_answer(suspect):
                self._suspect = None
        elif self._has_begun:
            return
        elif is_alone:
            if suspect.is_counted or client.recount(suspect, is_begun=True):
                self._has_begun = True
                self._begin(suspect)
            else:
                self.hand_back(PARKED_SECONDS)
        elif time.monotonic() >= self._waits_until:
            self.hand_back(PARKED_SECONDS)

    def ended(self, in_flight: InFlight) -> None:
        """Note that a lease is to be settled, which may be the suspect's."""
        self._has_ended = self._has_ended or in_flight is self._suspect

    def hand_back(self, parked_seconds: float) -> None:
        """Release the suspect, unless its handler was called already."""
        suspect, client = self._suspect, self._source
        if suspect is None or client is None or self._has_begun:
            return
        self._has_begun = True
        if not suspect.is_counted:  # a release takes the delivery back itself
            client.recount(suspect, is_begun=True)
        suspect.settlement = Settlement.release(suspect.lease, parked_seconds)
        self._finished(suspect)
