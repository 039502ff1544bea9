"""Run a message in isolation if it is one crash away from the crash limit.

Such a message is called a suspect. It only starts once all other messages in the process are
settled, and nothing more is claimed until it is settled too. If the process then crashes, the
suspect must be the cause. Its delivery isn't counted while it waits.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from groupqueue.core.calls import Settlement
from groupqueue.worker.dispatch.shard_client import ShardClient
from groupqueue.worker.in_flight import InFlight

# A second suspect is released with this delay, for any process to claim later.
RELEASE_DELAY_SECONDS = 0.5
# How long a suspect waits for other handlers to finish. It is then parked, so that one slow handler
# doesn't keep the rest of the process idle.
MAX_WAIT_SECONDS = 2.0
PARKED_SECONDS = 10.0


class Quarantine:
    """Isolates one message that is suspected of causing crashes.

    Only the dispatcher thread uses this class.
    """

    def __init__(
        self, start: Callable[[InFlight], None], on_released: Callable[[InFlight], None]
    ) -> None:
        """Initialise an empty quarantine.

        `start` is called to run a message's handler. `on_released` is called with each message that
        is released without being handled.
        """
        self._start = start
        self._on_released = on_released
        self._suspect: InFlight | None = None
        self._client: ShardClient | None = None
        self._deadline = 0.0
        self._has_started = self._has_ended = False

    @property
    def is_empty(self) -> bool:
        """Whether the quarantine is empty, so that new messages may be claimed."""
        return self._suspect is None

    @property
    def is_waiting(self) -> bool:
        """Whether a quarantined message is waiting for the other messages to be settled."""
        return self._suspect is not None and not self._has_started

    def add(self, suspect: InFlight, client: ShardClient, *, is_alone: bool) -> None:
        """Quarantine a message, or release it if another message is already quarantined."""
        if self._suspect is not None:
            # Two suspects must not share a process, even while one is only waiting.
            suspect.settlement = Settlement.release(suspect.lease, RELEASE_DELAY_SECONDS)
            self._on_released(suspect)
            return
        self._suspect, self._client = suspect, client
        self._has_started = self._has_ended = False
        self._deadline = time.monotonic() + MAX_WAIT_SECONDS
        if not is_alone and not client.recount(suspect, is_started=False):
            self.release(PARKED_SECONDS)

    def step(self, *, is_alone: bool) -> None:
        """Start the quarantined message once no other message is in progress.

        The quarantine is cleared when the message is settled.
        """
        suspect, client = self._suspect, self._client
        if suspect is None or client is None:
            return
        if self._has_ended:
            if not client.is_settling(suspect):
                self._suspect = None
        elif self._has_started:
            return
        elif is_alone:
            if suspect.is_counted or client.recount(suspect, is_started=True):
                self._has_started = True
                self._start(suspect)
            else:
                self.release(PARKED_SECONDS)
        elif time.monotonic() >= self._deadline:
            self.release(PARKED_SECONDS)

    def record_end(self, in_flight: InFlight) -> None:
        """Record that the quarantined lease has finished. Other leases are ignored."""
        self._has_ended = self._has_ended or in_flight is self._suspect

    def release(self, parked_seconds: float) -> None:
        """Release the quarantined message unless its handler has already started."""
        suspect, client = self._suspect, self._client
        if suspect is None or client is None or self._has_started:
            return
        self._has_started = True
        if not suspect.is_counted:  # Restore the count, because releasing decrements it.
            client.recount(suspect, is_started=True)
        suspect.settlement = Settlement.release(suspect.lease, parked_seconds)
        self._on_released(suspect)
