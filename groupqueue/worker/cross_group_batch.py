"""A handler call that covers the leases of several groups."""

from __future__ import annotations

from collections.abc import Sequence

from groupqueue.core.calls import Settlement
from groupqueue.worker.in_flight import InFlight


class CrossGroupBatch(InFlight):
    """Presents several leases to the executor as one batch.

    The batch itself is never renewed or settled; only the leases in it are. Its settlement records
    the outcome of the handler call, and `distribute` applies that outcome to each lease.
    """

    def __init__(self, members: Sequence[InFlight]) -> None:
        first = members[0]
        # Empty for now, so that the base class doesn't overwrite the members' attributes.
        self.members: Sequence[InFlight] = ()
        super().__init__(
            first.queue,
            first.lease,
            first.expires_at,
            first.renewed_at,
            metrics=first.metrics,
            is_split=first.is_split,
            handler=first.handler,
            deliveries=[delivery for member in members for delivery in member.deliveries],
        )
        self.members = members
        self.should_split = False
        """Whether the call failed with an error that a single group could have caused."""

    @property
    def started_at(self) -> float | None:
        """When the handler call started. Stored on each lease in the batch for timeout checks."""
        return self.members[0].started_at

    @started_at.setter
    def started_at(self, value: float | None) -> None:
        for member in self.members:
            member.started_at = value

    @property
    def expires_at(self) -> float:
        """The earliest expiry time of the leases in the batch."""
        return min(member.expires_at for member in self.members)

    @expires_at.setter
    def expires_at(self, value: float) -> None:
        for member in self.members:
            member.expires_at = value

    @property
    def is_lost(self) -> bool:
        """Whether any member lease has been lost. If so, the handler may have returned early."""
        return any(member.is_lost for member in self.members)

    @is_lost.setter
    def is_lost(self, value: bool) -> None:
        for member in self.members:
            member.is_lost = value

    def sort_acknowledged(self) -> None:
        """Move acknowledged deliveries to the front of the batch.

        A delivery is moved only if all earlier deliveries in its group were also acknowledged.
        """
        leading = {
            delivery
            for member in self.members
            for delivery in member.deliveries[: member.acknowledged]
        }
        self.deliveries.sort(key=lambda delivery: delivery not in leading)

    def distribute(self) -> None:
        """Apply the outcome of the handler call to each member lease.

        Leases that are left without a settlement must be handled again.
        """
        # There is no outcome after an internal error.
        outcome = self.settlement or Settlement.release(self.lease, 1.0)
        finished = set(self.deliveries[: self.done])
        for member in self.members:
            if member.has_succeeded or member.explicit_settlement:
                continue
            member.done = len(finished.intersection(member.deliveries))
            if self.timings and (member.done or not self.should_split):
                member.add_timing(*self.timings[0], max(1, member.done))
            if member.done:
                member.has_succeeded = True  # Any remaining messages are released.
            elif member.is_lost:
                member.settlement = Settlement.release(member.lease)
            elif self.should_split:
                member.started_at = None
            else:
                member.settlement = outcome._replace(lease=member.lease, done=0)
