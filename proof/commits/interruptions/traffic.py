"""Publish messages, and keep the worker busy with slow ones."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable

from groupqueue import publish
from proof.commits.interruptions.checker import Message, Period, get_wait
from proof.commits.interruptions.handlers import ENDLESS_WORK, get_flag
from proof.commits.oracle import MAX_WAIT_SECONDS
from proof.commits.state import record_crash, seeded_random, wait_for
from proof.soak.processes import Actor

CONCURRENCY = 4
LOAD = 0.9
MIN_SECONDS, MAX_SECONDS = 3.0, 6.0
# Restarts cost more than the spare capacity, so the backlog would grow without a limit.
MAX_BACKLOG = 2 * CONCURRENCY + 1


class Traffic(threading.Thread):
    """Fills 90% of the worker's capacity, and restarts the worker if it exits."""

    def __init__(self, worker: Actor) -> None:
        super().__init__(name="traffic", daemon=True)
        self.messages: list[Message] = []
        self.numbers = itertools.count()
        self.is_recording = True
        """Whether the checker expects new messages to finish."""
        self.deployments: list[Period] = []
        """When the worker was told to stop, and when its successor had started."""
        self._worker = worker
        self._stopping = threading.Event()

    @record_crash()
    def run(self) -> None:
        rng, backlog = seeded_random("traffic"), []
        interval = (MIN_SECONDS + MAX_SECONDS) / 2 / CONCURRENCY / LOAD
        while not self._stopping.wait(interval):
            self._worker.ensure_running()
            backlog = [message for message in backlog if not is_finished(message)]
            if len(backlog) < MAX_BACKLOG:
                backlog.append(self.publish(seconds=rng.uniform(MIN_SECONDS, MAX_SECONDS)))

    def stop(self) -> None:
        self._stopping.set()
        self.join()

    def publish(
        self, topic: str = "unlimited", *, group: str = "", work: str = "", seconds: float = 0.0
    ) -> Message:
        """Publish a message, by default to a new group."""
        number = next(self.numbers)
        message = Message(number, group or f"{work or 'slow'}-{number}", time.time())
        if self.is_recording:
            self.messages.append(message)
        payload = {"number": number, "work": work, "seconds": seconds}
        # A fault shouldn't wait for the backlog.
        publish(topic, payload, group=message.group, priority=4 if work in ENDLESS_WORK else None)
        return message

    def wait_within_bound(
        self, message: Message, condition: Callable[[], bool] | None = None
    ) -> bool:
        """Wait until a condition holds or the message has finished, unless it has starved."""
        seconds = MAX_WAIT_SECONDS - get_wait(message, time.time(), self.deployments)
        return wait_for(lambda: is_finished(message) or bool(condition and condition()), seconds)


def is_finished(message: Message) -> bool:
    return get_flag("finished", message.number).exists()
