"""What the supervisor needs to know about the calls that a forced exit has interrupted.

A call's subprocesses and SQL statements outlive its process. Its lease is therefore only settled by
the supervisor, once they have ended too. See `supervisor.lease_reaper`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from groupqueue.core import calls
from groupqueue.core.messages import HEADER_LENGTH, Lease, Leased, split_subgroup
from groupqueue.core.rate_limits import Rates
from groupqueue.core.settlements import Settlement, TaskSuccess


class Interruption(NamedTuple):
    """A lease whose unfinished messages are released without counting a crash."""

    queue: int
    """The index of the queue in the worker's options."""
    shard: int
    token: int
    ids: Sequence[str]
    key: str
    """The lease's key, decoded as Latin-1 so that JSON can hold it, like the other bytes here."""
    done: int = 0
    unused: int = 0
    is_alone: bool = False
    history: str = ""
    result: tuple[str, str, int] | None = None
    """The id, encoded return value and retention of a task that has committed."""
    other_results: Sequence[tuple[str, str, int]] = ()
    """The same for the other finished tasks of the lease."""

    def settle(self, prefix: str, worker_id: str, rates: Rates) -> calls.ScriptCall[Any]:
        """Return the call that acknowledges the finished messages and releases the others."""
        # Without an id, a release applies to whatever the lease covers.
        lease = build_lease(self.key.encode("latin-1"), self.token)._replace(
            id=self.ids[0] if self.done or self.result else "",
            rest=tuple(Leased(id_.encode().ljust(HEADER_LENGTH, b"0")) for id_ in self.ids[1:]),
            is_alone=self.is_alone,
        )
        result = None
        if self.result:
            result, *others = (
                TaskSuccess(lease._replace(id=task_id), detail.encode("latin-1"), retention_ms)
                for task_id, detail, retention_ms in (self.result, *self.other_results)
            )
            result = result._replace(others=tuple(others))
        settlement = Settlement.ack(lease, self.done) if self.done else Settlement.release(lease)
        return calls.worker.fetch(
            prefix,
            worker_id,
            [settlement._replace(unused=self.unused, result=result)],
            0,
            visibility_ms=1,
            rates=rates,
            history=self.history.encode("latin-1"),
        )


class ForcedExit(NamedTuple):
    """The leases that a process has left behind. Those that aren't listed had not started."""

    crashed: Sequence[tuple[int, int, int]]
    """The queue, shard and token of each lease that counts as a crash."""
    interrupted: Sequence[Interruption]
    is_timeout: bool
    """Whether a timeout caused the exit."""

    @classmethod
    def from_report(cls, report: Sequence[Any]) -> ForcedExit:
        """Decode a process's report, ignoring any fields that a newer release has added."""
        crashed, rows, is_timeout, *_ = report
        interrupted = [Interruption(*row[: len(Interruption._fields)]) for row in rows]
        return cls([tuple(lease) for lease in crashed], interrupted, is_timeout)


def build_lease(key: bytes, token: int) -> Lease:
    """Return a lease that has only the fields that identify it."""
    group, lane = (part.decode(errors="surrogateescape") for part in split_subgroup(key))
    return Lease(group, token, "", b"", 0, 1, 0, 0, 0, lane=lane)
