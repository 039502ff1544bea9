"""Interrupt calls and break receivers, one fault at a time.

Each fault waits for its own messages to finish, and returns whether it took effect.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from functools import partial

from django.db import connection

from groupqueue import publish
from proof.commits.interruptions.checker import Message, Write
from proof.commits.interruptions.handlers import BREAKING, WRITES, get_flag
from proof.commits.interruptions.traffic import Traffic, is_finished
from proof.commits.oracle import MAX_WAIT_SECONDS
from proof.commits.state import wait_for
from proof.soak.processes import Actor, Child
from support.databases import PostgreSQL

# Longer than a process can last between two timeouts.
EXPORT_SECONDS = 12.0
MAX_DEPLOYMENT_SECONDS = 60.0
QUICK = ("statement_timeout", "subprocess_shutdown", "repeated_crash", "broken_receivers")


class Faults:
    """The faults by name, and the groups that they have exhausted."""

    def __init__(self, worker: Actor, traffic: Traffic, database: PostgreSQL) -> None:
        self._worker = worker
        self._traffic = traffic
        self._database = database
        self.exhausted: list[str] = []
        self.all: dict[str, Callable[[], bool]] = {
            "repeated_crash": self._crash_twice,
            "repeated_timeouts": self._time_out_beside_export,
            "broken_receivers": self._break_receivers,
        }
        for work in ("statement", "subprocess"):
            interrupt = partial(self._interrupt, work)
            self.all |= {
                f"{work}_timeout": partial(interrupt, "limited"),
                f"{work}_async_timeout": partial(interrupt, "async_limited"),
                f"{work}_shutdown": partial(interrupt, "unlimited", self._stop_worker),
                f"{work}_crash": partial(interrupt, "unlimited", self._kill_process),
            }

    def _interrupt(
        self, work: str, topic: str, cause: Callable[[Message], bool] = lambda _: True
    ) -> bool:
        first = self._traffic.publish(topic, work=work)
        second = self._traffic.publish(group=first.group)
        self._traffic.wait_within_bound(first, lambda: bool(read_writes(first.group)))
        is_interrupted = bool(read_writes(first.group)) and cause(first)
        self._traffic.wait_within_bound(second)
        return is_interrupted

    def _stop_worker(self, _: Message) -> bool:
        def is_replaced() -> bool:
            pid = self._worker.pid
            return pid is not None and pid != old_pid and get_flag("ready", pid).exists()

        old_pid, started_at = self._worker.pid, time.time()
        if not self._worker.signal(signal.SIGTERM):
            return False
        wait_for(is_replaced, MAX_DEPLOYMENT_SECONDS)
        self._traffic.deployments.append((started_at, time.time()))
        return True

    def _kill_process(self, message: Message) -> bool:
        pid = int(get_flag("pid", message.number).read_text())
        with (
            contextlib.suppress(ProcessLookupError),
            contextlib.closing(Child(pid, self._worker.pid or os.getpid())) as process,
        ):
            return process.signal(signal.SIGKILL)
        return False

    def _crash_twice(self) -> bool:
        """Get a message and its neighbours quarantined while the worker stays busy."""
        message = self._traffic.publish(work="crash", seconds=1)
        self._traffic.wait_within_bound(message)
        return get_flag("started", message.number).exists()

    def _time_out_beside_export(self) -> bool:
        """Cause one timeout after another until a long, healthy call has finished."""
        export, timeouts = self._traffic.publish(work="export", seconds=EXPORT_SECONDS), 0
        self._traffic.wait_within_bound(export, get_flag("started", export.number).exists)
        while not is_finished(export):
            hang = self._traffic.publish("limited", work="hang")
            if not self._traffic.wait_within_bound(export, get_flag("started", hang.number).exists):
                break
            timeouts += 1
        return timeouts > 1

    def _break_receivers(self) -> bool:
        """Break the receivers' connection from inside, and then by restarting the database."""
        for topic in ("halt", "dead_letter"):
            self._exhaust(topic, BREAKING)
            self.exhausted.append(self._exhaust(topic, "after-error"))
            connection.close()
            self._database.kill()
            self._database.start()
            self.exhausted.append(self._exhaust(topic, "after-restart"))
        return True

    def _exhaust(self, topic: str, family: str) -> str:
        number = next(self._traffic.numbers)
        publish(topic, {"number": number}, group=(group := f"{family}-{number}"), priority=4)
        wait_for(get_flag("received", number).exists, MAX_WAIT_SECONDS)
        return group


def read_writes(group: str | None = None) -> list[Write]:
    """Return the last write of each statement and subprocess of a group, or of all groups."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT 'statement', name, token, max(at) FROM writes"
            " WHERE name = coalesce(%s, name) GROUP BY name, token",
            [group],
        )
        writes = list(map(Write._make, cursor.fetchall()))
    for path in WRITES.glob(f"{group or '*'}.*"):
        if times := path.read_text().split():
            writes.append(Write("subprocess", path.stem, int(path.suffix[1:]), float(times[-1])))
    return writes
