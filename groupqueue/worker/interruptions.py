"""What the supervisor needs to know about the calls that a forced exit has interrupted.

A call's subprocesses and SQL statements outlive its process. Its lease is therefore only settled by
the supervisor, once they have ended too. See `supervisor.lease_reaper`.

The records here are sent as JSON arrays to a supervisor that may be of another release, so their
fields must keep their order. JSON can't hold bytes, which are therefore decoded as Latin-1.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.messages import HEADER_LENGTH, Lease, Leased, split_subgroup
from groupqueue.core.rate_limits import Rates
from groupqueue.core.settlements import Settlement, TaskSuccess


class LeaseId(NamedTuple):
    """Identifies a lease among all those of a worker."""

    queue: int
    """The index of the queue in the worker's options."""
    shard: int
    token: int

    @classmethod
    def from_report(cls, row: Sequence[Any]) -> LeaseId:
        """Decode a JSON array, ignoring any fields that a newer release has added."""
        return cls(*row[: len(cls._fields)])


class FinishedTask(NamedTuple):
    """A task whose result must be stored when its interrupted lease is settled."""

    id: str
    detail: str
    """The encoded return value."""
    retention_ms: int

    @classmethod
    def from_report(cls, row: Sequence[Any]) -> FinishedTask:
        """Decode a JSON array, ignoring any fields that a newer release has added."""
        return cls(*row[: len(cls._fields)])

    @classmethod
    def from_success(cls, success: TaskSuccess) -> FinishedTask:
        """Convert a settlement's result to a form that JSON can hold."""
        return cls(success.lease.id, success.detail.decode("latin-1"), success.retention_ms)

    def to_success(self, lease: Lease) -> TaskSuccess:
        """Convert the result back, given the lease that covers the task."""
        task_lease = lease._replace(id=self.id)
        return TaskSuccess(task_lease, self.detail.encode("latin-1"), self.retention_ms)


class Interruption(NamedTuple):
    """A lease whose unfinished messages are released without counting a crash."""

    queue: int
    """The index of the queue in the worker's options."""
    shard: int
    token: int
    ids: Sequence[str]
    """The ids of the lease's messages, in order."""
    key: str
    """See `Lease.key`."""
    done: int = 0
    """How many of the messages have finished, counted from the first."""
    unused: int = 0
    """How many of the messages never ran, and are refunded to the rate limits."""
    is_alone: bool = False
    """See `Lease.is_alone`."""
    history: str = ""
    """The history entries of the finished messages, from `encode_history`."""
    result: FinishedTask | None = None
    other_results: Sequence[FinishedTask] = ()
    """The lease's other finished tasks, if it has more than one."""

    @classmethod
    def from_report(cls, row: Sequence[Any]) -> Interruption:
        """Decode a JSON array, ignoring any fields that a newer release has added."""
        raw = cls(*row[: len(cls._fields)])
        # The nested records have arrived as plain lists.
        return raw._replace(
            result=FinishedTask.from_report(raw.result) if raw.result else None,
            other_results=[FinishedTask.from_report(task) for task in raw.other_results],
        )

    def settle(self, prefix: str, worker_id: str, rates: Rates) -> calls.ScriptCall[Any]:
        """Return the call that acknowledges the finished messages and releases the others."""
        lease = self._rebuild_lease()
        result = None
        if self.result:
            others = tuple(task.to_success(lease) for task in self.other_results)
            result = self.result.to_success(lease)._replace(others=others)
        settlement = Settlement.ack(lease, self.done) if self.done else Settlement.release(lease)
        settlement = settlement._replace(unused=self.unused, result=result)
        return calls.worker.fetch(
            prefix,
            worker_id,
            [settlement],
            max_groups=0,  # Only settle. Nothing is claimed, so the visibility doesn't matter.
            visibility_ms=1,
            rates=rates,
            history=self.history.encode("latin-1"),
        )

    def _rebuild_lease(self) -> Lease:
        """Return a lease that has only the fields that a settlement needs."""
        first_id, *later_ids = self.ids
        if not self.done and not self.result:
            # Coalescing may have replaced the first message just before the exit. Without an id,
            # a release applies to whatever the lease covers.
            first_id = ""
        # A stored message begins with its id. The rest of its header isn't needed, so use zeros.
        headers = [message_id.encode().ljust(HEADER_LENGTH, b"0") for message_id in later_ids]
        rest = tuple(Leased(header) for header in headers)
        lease = build_lease(self.key.encode("latin-1"), self.token)
        return lease._replace(id=first_id, rest=rest, is_alone=self.is_alone)


class ForcedExit(NamedTuple):
    """The leases that a process has left behind. Those that aren't listed had not started."""

    crashed: Sequence[LeaseId]
    interrupted: Sequence[Interruption]
    is_timeout: bool
    """Whether a timeout caused the exit."""

    @classmethod
    def from_report(cls, report: Sequence[Any]) -> ForcedExit:
        """Decode a process's report, ignoring any fields that a newer release has added."""
        crashed, interrupted, is_timeout, *_ = report
        return cls(
            crashed=[LeaseId.from_report(row) for row in crashed],
            interrupted=[Interruption.from_report(row) for row in interrupted],
            is_timeout=is_timeout,
        )


def build_lease(key: bytes, token: int) -> Lease:
    """Return a lease that has only the fields that identify it."""
    group, lane = split_subgroup(key)
    return Lease(
        group=group.decode(errors="surrogateescape"),
        lane=lane.decode(errors="surrogateescape"),
        token=token,
        id="",
        payload=b"",
        priority=0,
        deliveries=1,
        failures=0,
        published_ms=0,
        expires_ms=0,
    )
