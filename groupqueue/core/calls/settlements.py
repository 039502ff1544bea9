"""How may a worker end a delivery, and what does the server answer?"""

from __future__ import annotations

from typing import Literal, NamedTuple

from groupqueue.core.calls.base import to_milliseconds, to_single_line, truncate_for_storage
from groupqueue.core.messages import Lease
from groupqueue.exceptions import InvalidArgument

MAX_TRACEBACK_CHARACTERS = 4000

Outcome = Literal["ack", "retry", "release", "dead", "dead_group", "halt"]


class Settlement(NamedTuple):
    """How a delivery ended; make one with `ack`, `retry` and the other class methods.

    In a lease of several messages the first `done` are finished. The outcome is that of the next
    one. Those behind it are handed back as if they had never been delivered.
    """

    outcome: Outcome
    lease: Lease
    value: str = ""
    error: str = ""
    done: int = 0
    note: str = ""
    """For a retry "outage", if trouble outside was the cause: that has a count of its own. For a
    release the topic that the worker has no handler for."""
    details: str = ""
    """The message's topic and, on the next lines, the traceback, for operators."""

    @classmethod
    def ack(cls, lease: Lease, done: int = 1) -> Settlement:
        """Finish the first `done` messages: they leave the queue."""
        return cls("ack", lease, "", "", done)

    @classmethod
    def retry(
        cls,
        lease: Lease,
        delay_seconds: float,
        error: str = "",
        *,
        done: int = 0,
        is_outage: bool = False,
    ) -> Settlement:
        """Count a failure and park the group; the message stays its head."""
        delay = str(to_milliseconds(delay_seconds, "delay"))
        note = "outage" if is_outage else ""
        return cls("retry", lease, delay, truncate_for_storage(error), done, note)

    @classmethod
    def release(
        cls, lease: Lease, delay_seconds: float = 0, error: str = "", *, done: int = 0
    ) -> Settlement:
        """Hand the message back as if it had never been delivered; with a delay, park its group."""
        delay = str(to_milliseconds(delay_seconds, "delay"))
        return cls("release", lease, delay, truncate_for_storage(error), done)

    @classmethod
    def unhandled(cls, lease: Lease, delay_seconds: float, topic: str) -> Settlement:
        """Hand the message back as this worker has no handler for its topic; park its group."""
        text = f"this worker has no handler for topic {topic!r}"
        release = cls.release(lease, delay_seconds, text)
        return release._replace(note=truncate_for_storage(topic))

    @classmethod
    def dead(cls, lease: Lease, reason: str, error: str = "", *, done: int = 0) -> Settlement:
        """Set the message aside as a dead letter; the group goes on."""
        return cls("dead", lease, to_single_line(reason), truncate_for_storage(error), done)

    @classmethod
    def dead_group(cls, lease: Lease, reason: str, error: str = "", *, done: int = 0) -> Settlement:
        """Set the message and all waiting messages of its group aside as dead letters."""
        return cls("dead_group", lease, to_single_line(reason), truncate_for_storage(error), done)

    @classmethod
    def halt(cls, lease: Lease, reason: str, error: str = "", *, done: int = 0) -> Settlement:
        """Stop the group, its order intact, until an operator resumes it."""
        return cls("halt", lease, to_single_line(reason), truncate_for_storage(error), done)

    def with_details(self, topic: str, traceback: str = "") -> Settlement:
        """Return it with what operators need to find the fault: the end of a long traceback."""
        text = f"{to_single_line(topic)}\n{traceback[-MAX_TRACEBACK_CHARACTERS:]}"
        return self._replace(details=text.encode(errors="replace").decode())

    @property
    def span(self) -> str:
        """How many messages of the lease are done, and how many it has, as the script reads it.

        Raises InvalidArgument when the outcome does not fit the number done.
        """
        leased = 1 + len(self.lease.rest)
        is_ack = self.outcome == "ack"
        if not is_ack <= self.done < leased + is_ack:
            raise InvalidArgument(f"{self.outcome} with {self.done} of {leased} messages done")
        return f"{self.done} {-1 if self.lease.is_alone else leased}"


class Settled(NamedTuple):
    """What the server answered to one settlement."""

    word: Literal["ok", "stale", "moved"]
    left: int
    """Messages left in the group; 0 unless the word is ok."""
