"""Give each shard primaries that can lose data.

A primary is one of the server's numbered databases, with a log of its calls. To return to an
earlier state, it's emptied and given the start of its log again, at the original times.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from proof.simulation.history import NEVER, History, Loss
from proof.simulation.scheduler import Actor, Process, Scheduler
from proof.simulation.servers import Command, RedisConnection
from proof.simulation.steps import ANY, Rollback, Split


class LoggedCall(NamedTuple):
    at: float
    server_at: float
    """The same moment on the server's clock."""
    site: str
    command: Command


class Primary:
    """One server of a shard."""

    def __init__(
        self,
        redis: RedisConnection,
        scheduler: Scheduler,
        database: int,
        get_time: Callable[[], float],
    ) -> None:
        self.log: list[LoggedCall] = []
        self.may_have_wakeup = False
        """False while the list of wake-up signals is known to be empty."""
        self._redis = redis
        self._scheduler = scheduler
        self._database = database
        self._get_time = get_time

    def call(self, site: str, command: Command) -> Any:
        """Run and log a command."""
        call = LoggedCall(self._scheduler.tick(), self._get_time(), site, command)
        self.log.append(call)
        return self._redis.call(self._database, call.server_at, command)

    def read(self, *command: str | bytes | int) -> Any:
        """Run a command that changes nothing."""
        return self._redis.call(self._database, self._get_time(), command)

    def load(self, log: list[LoggedCall]) -> None:
        """Replace the data with the result of these calls."""
        self._redis.call(self._database, self._get_time(), ["FLUSHDB"])
        for call in log:
            self._redis.call(self._database, call.server_at, call.command)
        self.log = log
        self.may_have_wakeup = True


class Shard:
    """A shard, which has two primaries during a split brain."""

    def __init__(
        self, number: int, redis: RedisConnection, scheduler: Scheduler, history: History
    ) -> None:
        self.prefix = f"gq:{{default:{number}}}"
        self.primary, self._replica, self.spare = (
            Primary(redis, scheduler, 3 * number + offset, self.get_time) for offset in range(3)
        )
        """Only the auditor uses the spare server."""
        self.listeners: list[Actor] = []
        """The actors that are waiting for a wake-up signal."""
        self._scheduler = scheduler
        self._history = history
        self._split: Split | None = None
        self._split_loss = Loss(0)

    @property
    def primaries(self) -> list[Primary]:
        """The servers that are in use."""
        return [self.primary, self._replica] if self._split else [self.primary]

    def get_time(self) -> float:
        """Return the time on the servers' clock."""
        return self._scheduler.now - self._history.rewound_seconds

    def get_primary(self, process: Process) -> Primary:
        """Return the server that a process uses."""
        if self._split and process.index % 2 == (self._split.moved == "odd"):
            return self._replica
        return self.primary

    def flush(self) -> None:
        """Delete all data."""
        self.heal(keep_replica=True)
        if self.primary.log:
            self.primary.load([])
            self._history.losses.append(Loss(self._scheduler.tick()))

    def fail_over(self, step: Rollback | Split) -> Rollback | Split | None:
        """Promote a replica that lacks some calls.

        Return an equivalent step that names a script, or None if the log has too few calls.
        """
        self.heal(keep_replica=True)
        log = self.primary.log
        matching = [index for index, call in enumerate(log) if step.site in (ANY, call.site)]
        if len(matching) < step.count:
            return None
        first_lost = matching[-step.count]
        # The replica has everything up to the moment before that call.
        loss = Loss(self._scheduler.tick(), back_to=log[first_lost].at - 1e-6)
        if isinstance(step, Split):
            self._replica.load(log[:first_lost])
            self._split, self._split_loss = step, loss._replace(until=NEVER)
            self._history.losses.append(self._split_loss)
        else:
            self.primary.load(log[:first_lost])
            self._history.losses.append(loss)
        site = log[first_lost].site
        count = sum(call.site == site for call in log[first_lost:])
        return type(step)(**vars(step) | {"site": site, "count": count})

    def heal(self, *, keep_replica: bool) -> None:
        """End any split brain, discarding the data of one primary."""
        if self._split is None:
            return
        self._split = None
        now = self._scheduler.tick()
        self._history.losses.remove(self._split_loss)
        self._history.losses.append(self._split_loss._replace(until=now))
        if keep_replica:
            self.primary, self._replica = self._replica, self.primary
