"""A `caplog` that can't race with the background threads of the test's own process."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from groupqueue.common.service_threads import ServiceThread
from groupqueue.worker import log_thread
from support.servers import DEADLINE_SECONDS, is_waiting, require_waiting

READERS = ("get_records", "messages", "record_tuples", "records", "text")
# These start on first use and never end, so whether they exist depends on the earlier tests.
PERMANENT_THREADS = ("groupqueue-log", "groupqueue-task-progress", "groupqueue-task-reports")


class LogCapture:
    """Wraps `caplog`. While a background thread of the test runs, it can only be waited for."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self._caplog = caplog
        self._earlier_threads = set(threading.enumerate())

    def __getattr__(self, name: str) -> Any:
        if name in READERS and not is_waiting.get():
            self._wait_for_threads()
        return getattr(self._caplog, name)

    def _wait_for_threads(self) -> None:
        for thread in set(threading.enumerate()) - self._earlier_threads:
            if isinstance(thread, ServiceThread) and thread.name not in PERMANENT_THREADS:
                if thread._is_replaceable:  # It ends after one piece of work.
                    thread.join(DEADLINE_SECONDS)
                if thread.is_alive():
                    require_waiting(f"caplog while {thread.name} is running")
        assert log_thread.flush(DEADLINE_SECONDS)
