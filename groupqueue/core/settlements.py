"""Settlements: the outcomes that a worker can report for a delivery."""

from __future__ import annotations

import enum
import re
from typing import Literal, NamedTuple

from groupqueue.core.display_names import split_label, to_label
from groupqueue.core.messages import Lease
from groupqueue.core.text_formatting import to_single_line, truncate_for_storage
from groupqueue.core.validators import to_milliseconds
from groupqueue.exceptions import InvalidArgument

MAX_TRACEBACK_CHARACTERS = 4000

Outcome = Literal["ack", "retry", "crash", "release", "dead", "dead_group", "halt", "decline"]

PAUSE_MARK = "\npaused "
"""Separates a message's label from the paused topic that its group waits for."""
_LEASED_ALONE = -1  # Replaces the number of leased messages if `Lease.is_alone` is true.
_SCORE = re.compile(rb"-?(?:inf|\d+(?:\.\d+)?(?:e[-+]?\d+)?)")


class Note(enum.StrEnum):
    """What a settlement's `note` says. Scripts receive these values, apart from the last two."""

    NONE = ""
    OUTAGE = "outage"
    """The retry follows a transient error."""
    SLOW = "slow"
    """The failure was slow, so its retry waits for a turn; see `worker.dispatch.retry_share`."""
    SLOW_OUTAGE = "outage slow"
    SNOOZE = "snooze"
    SPLIT = "split"
    QUARANTINE = "quarantine"
    """The message must run in the isolation process."""
    CANCEL = "cancel"
    """A cancelled task has stopped. Redis removes it instead of delivering it again."""
    CANCEL_FAILED = "cancel failed"
    """Like CANCEL, but after another error. The task may have had effects, and keeps its key."""
    UNHANDLED = enum.auto()
    """The note is a topic that the worker has no handler for."""
    PAUSED = enum.auto()
    """The note is a label, followed by `PAUSE_MARK` and a paused topic."""


_KEYWORDS = {note.value: note for note in Note}


class TaskSuccess(NamedTuple):
    """A task's result, which is stored when its lease is settled.

    Attributes:
        lease: The task's own message, which may be a later message of the settled lease.
        detail: The encoded return value or, for a task that is declined, its encoded error.
        retention_ms: How long to keep the result.
        others: The results of other tasks in the lease, to store at the same time.
    """

    lease: Lease
    detail: bytes
    retention_ms: int
    others: tuple[TaskSuccess, ...] = ()


class Settlement(NamedTuple):
    """The outcome of a delivery. Create one with `ack()`, `retry()` or another class method.

    If the lease covers a batch, the first `done` messages are acknowledged, the outcome applies to
    the next one, and the rest are released as if they had never been delivered.

    Attributes:
        outcome: What to do with the message.
        lease: The lease to settle. For a release, an empty id matches any first message.
        value: For a retry, crash or release, the delay in milliseconds. A release may give the
            group's place instead. For other outcomes, the reason.
        error: Error message shown to operators.
        done: Number of leading messages to acknowledge.
        note: For a retry, "outage" if the error was transient. For a release, the topic that the
            worker has no handler for, "snooze", "split", "cancel" or "cancel failed".
        details: The topic on the first line, followed by the traceback.
        unused: Number of leased messages that no handler saw. They are refunded to the rate limits.
        result: A task's result. It is stored if the lease's first message is still first in its
            group, even if the lease has expired.
    """

    outcome: Outcome
    lease: Lease
    value: str = ""
    error: str = ""
    done: int = 0
    note: str = ""
    details: str = ""
    unused: int = 0
    result: TaskSuccess | None = None

    @classmethod
    def ack(cls, lease: Lease, done: int = 1) -> Settlement:
        """Acknowledge messages, removing them from the queue.

        Args:
            lease: The lease to settle.
            done: Number of leading messages to acknowledge.
        """
        # A faster form of cls("ack", lease, done=done). It must list every field's default.
        return tuple.__new__(cls, ("ack", lease, "", "", done, "", "", 0, None))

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
        """Record a failure and park the group. The message stays first in its group.

        Args:
            lease: The lease to settle.
            delay_seconds: Time until the next attempt.
            error: Error message shown to operators.
            done: Number of leading messages to acknowledge.
            is_outage: Whether the error is transient. Transient errors are counted separately.

        Raises:
            InvalidArgument: If the delay is invalid.
        """
        delay = str(to_milliseconds(delay_seconds, "delay"))
        note = Note.OUTAGE.value if is_outage else ""
        return cls("retry", lease, delay, truncate_for_storage(error), done, note)

    @classmethod
    def crash(cls, lease: Lease, delay_seconds: float, error: str, *, done: int = 0) -> Settlement:
        """Count the delivery as a crash instead of a failure, and park the group.

        If several messages are unfinished, they are then leased one at a time.

        Args:
            lease: The lease to settle.
            delay_seconds: Time until the next delivery.
            error: Error message shown to operators.
            done: Number of leading messages to acknowledge.

        Raises:
            InvalidArgument: If the delay is invalid.
        """
        delay = str(to_milliseconds(delay_seconds, "delay"))
        return cls("crash", lease, delay, truncate_for_storage(error), done)

    @classmethod
    def release(
        cls, lease: Lease, delay_seconds: float = 0, error: str = "", *, done: int = 0
    ) -> Settlement:
        """Release the message as if it had never been delivered.

        Args:
            lease: The lease to settle.
            delay_seconds: How long to park the group.
            error: Error message shown to operators.
            done: Number of leading messages to acknowledge.

        Raises:
            InvalidArgument: If the delay is invalid.
        """
        delay = str(to_milliseconds(delay_seconds, "delay"))
        return cls("release", lease, delay, truncate_for_storage(error), done)

    @classmethod
    def release_to_front(cls, lease: Lease) -> Settlement:
        """Release the message without sending its group to the back of the queue.

        The group stays ahead of the groups that became due after the message was published.

        Args:
            lease: The lease to settle.
        """
        return cls("release", lease, "front")

    @classmethod
    def unclaim(cls, lease: Lease, place: bytes) -> Settlement:
        """Release the message and return its group to the place it had before it was claimed.

        Args:
            lease: The lease to settle.
            place: The lease's entry in `FetchResult.places`.

        Raises:
            InvalidArgument: If `place` is not a score.
        """
        if not isinstance(place, bytes) or not _SCORE.fullmatch(place):
            raise InvalidArgument(f"place must be an entry of FetchResult.places, got {place!r}")
        return cls("release", lease, f"at {place.decode()}")

    @classmethod
    def split(cls, lease: Lease, *, done: int = 0) -> Settlement:
        """Like `release()`, but the unfinished messages are then leased one at a time."""
        return cls("release", lease, "0", done=done, note=Note.SPLIT.value)

    @classmethod
    def snooze(cls, lease: Lease, delay_seconds: float, *, done: int = 0) -> Settlement:
        """Like `release()`, but also record when the message was first snoozed."""
        return cls.release(lease, delay_seconds, done=done)._replace(note=Note.SNOOZE.value)

    @classmethod
    def unhandled(cls, lease: Lease, delay_seconds: float, topic: str) -> Settlement:
        """Release the message and park its group because this worker has no handler for `topic`."""
        text = f"this worker has no handler for topic {topic!r}"
        release = cls.release(lease, delay_seconds, text)
        return release._replace(note=truncate_for_storage(topic))

    @classmethod
    def paused(cls, lease: Lease, delay_seconds: float, label: str, topic: str) -> Settlement:
        """Release the message and park its group because `topic`, a part of `label`, is paused."""
        return cls.release(lease, delay_seconds)._replace(note=f"{label}{PAUSE_MARK}{topic}")

    @classmethod
    def decline(cls, lease: Lease, *, done: int = 0) -> Settlement:
        """Remove a message whose handler raised an expected error, without a dead letter.

        Args:
            lease: The lease to settle.
            done: Number of leading messages to acknowledge.
        """
        return cls("decline", lease, done=done)

    @classmethod
    def dead(cls, lease: Lease, reason: str, error: str = "", *, done: int = 0) -> Settlement:
        """Dead-letter the message so that its group can continue.

        Args:
            lease: The lease to settle.
            reason: Short reason, such as "max_attempts".
            error: Error message shown to operators.
            done: Number of leading messages to acknowledge.
        """
        return cls("dead", lease, to_single_line(reason), truncate_for_storage(error), done)

    @classmethod
    def dead_group(cls, lease: Lease, reason: str, error: str = "", *, done: int = 0) -> Settlement:
        """Dead-letter the message and the rest of its group. See `dead()` for the arguments."""
        return cls("dead_group", lease, to_single_line(reason), truncate_for_storage(error), done)

    @classmethod
    def halt(cls, lease: Lease, reason: str, error: str = "", *, done: int = 0) -> Settlement:
        """Halt the group until an operator resumes it. See `dead()` for the arguments."""
        return cls("halt", lease, to_single_line(reason), truncate_for_storage(error), done)

    def with_details(self, topic: str, traceback: str = "", project_frame: str = "") -> Settlement:
        """Return a copy that includes the topic and the last 4,000 characters of the traceback.

        `project_frame` is a frame's line, to use as the error's origin instead of the last frame.
        """
        return self._replace(details=format_details(topic, traceback, project_frame))

    @property
    def is_split(self) -> bool:
        """Whether this was created by `split()`, rather than for a topic of that name."""
        return read_note(self) is Note.SPLIT

    @property
    def is_cancel(self) -> bool:
        """Whether this removes a task because it was cancelled."""
        return read_note(self) in (Note.CANCEL, Note.CANCEL_FAILED)

    @property
    def span(self) -> str:
        """A script argument that encodes `done` and the number of leased messages.

        Raises:
            InvalidArgument: If `done` is out of range for the outcome.
        """
        leased = 1 + len(self.lease.rest)
        if self.outcome == "ack":
            min_done = 1
            max_done = leased
        else:  # The outcome needs an unfinished message to apply to.
            min_done = 0
            max_done = leased - 1
        if not min_done <= self.done <= max_done:
            raise InvalidArgument(
                f"'done' must be from {min_done} to {max_done} for this lease when"
                f" the outcome is {self.outcome!r}, got {self.done}"
            )
        return f"{self.done} {_LEASED_ALONE if self.lease.is_alone else leased}"


class Settled(NamedTuple):
    """The server's response to a settlement.

    Attributes:
        word: "ok", "stale" if the lease has ended, or "moved" if the group's head has changed.
        left: Number of messages left in the group. Always 0 unless `word` is "ok".
    """

    word: Literal["ok", "stale", "moved"]
    left: int


def read_note(settlement: Settlement) -> Note:
    """Return what a settlement's note says, as `lua/worker/_outcomes.lua` reads it."""
    if not settlement.note:
        return Note.NONE
    if settlement.outcome == "release" and settlement.error:  # A topic can be named "split".
        return Note.UNHANDLED
    return _KEYWORDS.get(settlement.note, Note.PAUSED)


def format_details(topic: str, traceback: str, project_frame: str = "") -> str:
    """Return the value of `Settlement.details` for a topic or label, and a traceback."""
    topic, name = split_label(topic)
    label = to_label(to_single_line(topic), to_single_line(name))
    # Errors are grouped by their last frame, so keep it even if the exception message is long.
    frame = traceback.rfind('  File "')
    if frame >= 0 and len(traceback) - frame > MAX_TRACEBACK_CHARACTERS:
        traceback = traceback[: frame + MAX_TRACEBACK_CHARACTERS // 2] + "…"
    if project_frame and not traceback.startswith(f"{project_frame}\n", max(frame, 0)):
        # The scripts of every release take the origin from the last frame in the text.
        traceback += f"\nThe project's innermost frame:\n{project_frame}\n"
    return f"{label}\n{traceback[-MAX_TRACEBACK_CHARACTERS:]}".encode(errors="replace").decode()
