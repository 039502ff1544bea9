"""A background sender that a test can hold back, and tasks to send through it."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from groupqueue.outbox import web_process
from groupqueue.outbox.senders import background
from groupqueue.tasks import task
from support.servers import DEADLINE_SECONDS
from tests.durable.conftest import Configure


@task(group="group")
def ordered(number: int) -> int:
    return number


@task(coalesce=True)
def coalescing(number: int) -> int:
    return number


class Sender(background._BackgroundSender):
    """A sender whose thread a test can hold back, and which ends with the test."""

    def __init__(self) -> None:
        super().__init__()
        self._may_send = threading.Event()
        self._may_send.set()
        self._is_stopping = False

    @contextlib.contextmanager
    def stuck(self) -> Iterator[None]:
        self._may_send.clear()
        try:
            with mock.patch.object(background, "MAX_WAIT_SECONDS", 0):
                yield
        finally:
            self._may_send.set()
        background.flush()

    def stop(self) -> None:
        """End the thread, as if it had died."""
        background.flush()
        self._is_stopping = True
        if self._thread:
            self.add(background._Submission("default", "default", [], 0, None))  # Wakes it.
            self._thread.join(DEADLINE_SECONDS)
        self._is_stopping = False
        self.submissions.clear()

    def _wait_for_work(self) -> bool:
        has_work = super()._wait_for_work()
        self._may_send.wait()
        return has_work and not self._is_stopping


@pytest.fixture(autouse=True)
def sender(database: None, configure: Configure, monkeypatch: Any) -> Iterator[Sender]:
    """Make this process a web process with BACKGROUND_SEND."""
    configure(BACKGROUND_SEND=True)
    created = Sender()
    monkeypatch.setattr(background, "_senders", {os.getpid(): created})
    monkeypatch.setattr(background, "MAX_WAIT_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(web_process, "_server_pid", os.getpid())
    yield created
    created.stop()
