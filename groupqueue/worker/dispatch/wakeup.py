"""How does a worker wait for hints while its pump waits for other things?"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from groupqueue.exceptions import GroupQueueError
from groupqueue.worker.dispatch.shard_client import ShardClient

PAUSE_AFTER_ERROR_SECONDS = 0.5


class WakeupListener(threading.Thread):
    """Waits for hints on one shard while the pump has nothing to do, on its own connection."""

    def __init__(
        self,
        client: ShardClient,
        on_hint: Callable[[ShardClient], None],
        on_none: Callable[[], None],
    ) -> None:
        super().__init__(name=f"groupqueue-wakeup-{client.config.name}-{client.shard}", daemon=True)
        self._source = client
        self._on_hint = on_hint
        self._wanted = threading.Semaphore(0)
        self._on_none = on_none
        self._seconds = 0.0

    def listen(self, seconds: float) -> None:
        """Wait once, for at most that long; call `on_hint` if a hint comes, else `on_none`."""
        self._seconds = seconds
        self._source.is_listening = True
        self._wanted.release()

    def run(self) -> None:
        """Serve one wait after the other."""
        while True:
            self._wanted.acquire()
            hinted = False
            try:
                hinted = self._source.wait_for_hint(self._seconds)
            except GroupQueueError:
                # The pump's next turn meets the same error and reports it.
                time.sleep(min(self._seconds, PAUSE_AFTER_ERROR_SECONDS))
            self._source.is_listening = False
            if hinted:
                self._on_hint(self._source)
            else:
                self._on_none()
