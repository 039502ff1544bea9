"""Listen for wake-up signals in the background while the dispatcher waits for other events."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from groupqueue.common.service_threads import ServiceThread, mark_busy, mark_idle
from groupqueue.exceptions import GroupQueueError
from groupqueue.worker.dispatch.shard_client import ShardClient

ERROR_DELAY_SECONDS = 0.5


class WakeupListener(ServiceThread):
    """Waits for wake-up signals on one shard, using a dedicated connection."""

    def __init__(
        self,
        client: ShardClient,
        on_wakeup: Callable[[ShardClient], None],
        on_timeout: Callable[[], None],
    ) -> None:
        super().__init__(f"groupqueue-wakeup-{client.config.name}-{client.shard}")
        self._client = client
        self._on_wakeup = on_wakeup
        self._requests = threading.Semaphore(0)
        self._on_timeout = on_timeout
        self._seconds = 0.0

    def listen(self, seconds: float) -> None:
        """Start waiting up to `seconds` for a wake-up signal in the background.

        The wait ends with a call to either `on_wakeup` or `on_timeout`.
        """
        self._seconds = seconds
        self._client.is_listening = True
        self._requests.release()

    def run(self) -> None:
        """Wait for a wake-up signal each time `listen` is called."""
        while True:
            mark_idle()
            self._requests.acquire()
            mark_busy(self._seconds)
            has_wakeup = False
            try:
                has_wakeup = self._client.wait_for_wakeup(self._seconds)
            except GroupQueueError:
                # The dispatcher's next fetch reports the error.
                time.sleep(min(self._seconds, ERROR_DELAY_SECONDS))
            self._client.is_listening = False
            if has_wakeup:
                self._on_wakeup(self._client)
            else:
                self._on_timeout()
