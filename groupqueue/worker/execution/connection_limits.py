"""Limit the database connections of the threads in the event loop's default executor."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from django.db import connections

CONNECTIONS_PER_CALL = 2

T = TypeVar("T")


class ConnectionLimit(threading.local):
    """Makes a thread wait before it connects. Functions that don't query never wait.

    The first threads to connect take one of the `persistent` permits, and keep their connections.
    The others need a permit of their call, and disconnect when their function returns.
    """

    def __init__(self, persistent: threading.Semaphore) -> None:
        self._persistent, self._is_persistent = persistent, False
        self._acquire: Callable[[], object] | None = None

    def run(self, permits: threading.Semaphore, function: Callable[[], T]) -> T:
        """Call a function with the permits of the call that submitted it."""
        for alias, settings in connections.settings.items():
            with contextlib.suppress(Exception):  # An unused alias may lack its driver.
                connection = connections[alias]
                is_exempt = connection.vendor == "sqlite" or settings["OPTIONS"].get("pool")
                if not is_exempt and "get_new_connection" not in vars(connection):
                    connect = partial(self._connect, connection.get_new_connection)
                    vars(connection)["get_new_connection"] = connect
        with contextlib.ExitStack() as stack:
            self._acquire = lambda: (
                stack.enter_context(permits),
                stack.callback(connections.close_all),
            )
            return function()

    def _connect(self, connect: Callable[[Any], Any], params: Any) -> Any:
        acquire, self._acquire = self._acquire, None
        if acquire and not self._is_persistent:
            self._is_persistent = self._persistent.acquire(blocking=False)
            if not self._is_persistent:
                acquire()
        return connect(params)
