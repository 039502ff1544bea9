"""Run requests whose round trips can be told from those of the sender thread."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

from groupqueue.outbox.senders import background
from groupqueue.outbox.senders.commit import CommitSender


@contextlib.contextmanager
def counted_request() -> Iterator[None]:
    """Hold back the sender thread until the block ends, and then let it finish."""
    lock = threading.RLock()  # The request itself can still send.
    send = CommitSender.send

    def send_with_lock(*arguments: Any) -> Any:
        with lock:
            return send(*arguments)

    with lock, mock.patch.object(CommitSender, "send", send_with_lock):
        yield
    background.flush()
