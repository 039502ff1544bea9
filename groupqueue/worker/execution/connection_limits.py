"""Limit the database connections of the threads in the event loop's default executor."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

from django.db import connections

from groupqueue.database.connection_patches import Connect, get_connect_wrappers
from groupqueue.transport import deadlines

CONNECTIONS_PER_CALL = 2
STALL_SECONDS = 2.0

T = TypeVar("T")


class CallPermits:
    """A semaphore that gains a permit if all have been in use for `STALL_SECONDS`.

    The threads that have the permits may be waiting for one that has none, for example for the lock
    of a log handler that writes to the database. With a fixed number, that would be a deadlock.
    """

    def __init__(self) -> None:
        self._available = CONNECTIONS_PER_CALL
        self._acquired_at = 0.0
        """The monotonic time at which a permit was last acquired."""
        self._released = threading.Condition()

    def acquire(self) -> None:
        """Wait for a permit."""
        with self._released:
            while not self._available:
                remaining_seconds = self._acquired_at + STALL_SECONDS - time.monotonic()
                if remaining_seconds > 0:
                    self._released.wait(remaining_seconds)
                else:
                    self._available += 1  # The holders may be waiting for this thread.
            self._available -= 1
            self._acquired_at = time.monotonic()

    def release(self) -> None:
        """Return a permit."""
        with self._released:
            self._available += 1
            self._released.notify()


class ConnectionLimit(threading.local):
    """Makes a thread wait before it connects. Functions that don't query never wait.

    The first threads to connect take one of the `persistent_permits`, and keep their connections.
    The others need a permit of their call, and disconnect when their function returns. One permit
    covers all databases. Each thread has its own copy of the attributes.
    """

    def __init__(self, persistent_permits: threading.Semaphore) -> None:
        self._persistent_permits = persistent_permits
        self._has_persistent_permit = False
        self._call_permits: CallPermits | None = None
        """The permits of the call whose function this thread is running, if any."""
        self._has_call_permit = False

    def run(self, call_permits: CallPermits, function: Callable[[], T]) -> T:
        """Call a function with the permits of the call that submitted it."""
        self._patch_connections()
        self._call_permits = call_permits
        try:
            return function()
        finally:
            self._call_permits = None
            if self._has_call_permit:
                self._disconnect(call_permits)

    def _patch_connections(self) -> None:
        """Make this thread's connections go through `_connect` whenever they connect."""
        for alias, settings in connections.settings.items():
            with contextlib.suppress(Exception):  # An unused alias may lack its driver.
                connection = connections[alias]
                has_own_limit = settings["OPTIONS"].get("pool")
                if connection.vendor != "sqlite" and not has_own_limit:
                    get_connect_wrappers(connection).limit = self._connect

    def _connect(self, connect: Connect, params: dict[str, Any]) -> Any:
        """Open a driver's connection, first acquiring a permit if this thread needs one."""
        has_permit = self._has_persistent_permit or self._has_call_permit
        # Inside `time_limit()`, waiting for a permit could overrun the deadline.
        can_wait = deadlines.current_deadline.get() is None
        if self._call_permits and can_wait and not has_permit:
            if self._persistent_permits.acquire(blocking=False):
                self._has_persistent_permit = True
            else:
                self._call_permits.acquire()
                self._has_call_permit = True
        return connect(params)

    def _disconnect(self, call_permits: CallPermits) -> None:
        try:
            connections.close_all()
        finally:
            self._has_call_permit = False
            call_permits.release()
