"""Publish delayed messages to one deep group from several processes, and cancel them."""

from __future__ import annotations

import contextlib
import logging
import random
import time

import redis
from django.db import Error, connection, transaction

from groupqueue import Outgoing, get_queue, publish_many
from groupqueue.core.calls.common import chunked
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.models import KeptMessage
from groupqueue.outbox.queries import MAX_BATCH_ROWS
from proof.commits.message_kinds import CONTESTED
from proof.commits.oracle import DISTANT_SECONDS, WITHDRAWN
from proof.commits.state import CONFIG, FAULTS_STARTED, PUBLISHING_PAUSED, record
from proof.commits.workload import shuffle_forever
from proof.event_log import read_records
from proof.soak.config import StopSignal
from support.clusters import Cluster, send_command

GROUP = CONTESTED.family
DELAY_SECONDS = 6.0
"""A message that comes back is handled after this time, which reveals it."""
CALM_PAUSE_SECONDS, PAUSE_SECONDS = 0.02, 0.5
MAX_TRANSACTION_SECONDS = 0.5
MIN_CALM_CANCELS = 30
MAX_CALM_OVERTIME_SECONDS = 60.0
MODES = ("autocommit", "autocommit", "committed", "committed", "rolled_back")


class HookErrors(logging.Handler):
    """Counts the errors that Django logs for robust `on_commit()` functions."""

    count = 0

    def emit(self, record: logging.LogRecord) -> None:
        if "on_commit" in record.getMessage():
            self.count += 1


class Canceller:
    """Publishes and cancels one message at a time, as fast as possible until the faults start."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._modes = shuffle_forever(MODES, rng)
        self._hook_errors = HookErrors(logging.ERROR)
        logging.getLogger("django.db.backends.base").addHandler(self._hook_errors)

    def run(self, stop_signal: StopSignal) -> None:
        """Cancel messages until SIGTERM is received."""
        while not stop_signal.wait(self._choose_seconds(PAUSE_SECONDS)):
            try:
                if not PUBLISHING_PAUSED.exists():
                    self._publish_and_cancel(next(self._modes))
            except Error:
                connection.close()

    def _publish_and_cancel(self, mode: str) -> None:
        due_at = time.time() + DELAY_SECONDS
        with transaction.atomic():
            message_id = CONTESTED.publish(GROUP, delay=DELAY_SECONDS, defect=WITHDRAWN)
        time.sleep(self._rng.uniform(0, CALM_PAUSE_SECONDS))
        started = time.time()
        earlier_errors = self._hook_errors.count
        with contextlib.nullcontext() if mode == "autocommit" else transaction.atomic():
            try:
                outcome = str(get_queue().cancel(message_id))
            except GroupQueueError as error:
                outcome = repr(error)
            record("cancel", message_id=message_id, outcome=outcome, at=time.time(), due_at=due_at)
            if mode != "autocommit":
                time.sleep(self._choose_seconds(MAX_TRANSACTION_SECONDS))  # Leave time for a loss.
                transaction.set_rollback(mode == "rolled_back" or outcome != "True")
        if outcome == "True":
            record(f"cancels.{mode}")
            # See "Operator actions" in docs/how-to/durable.md for when a loss can undo it.
            is_saved_in_time = self._hook_errors.count == earlier_errors and time.time() < due_at
            if mode == "autocommit" or (mode == "committed" and is_saved_in_time):
                record("withdrawn", message_id=message_id, start=started, end=time.time())

    def _choose_seconds(self, limit: float) -> float:
        return self._rng.uniform(0, limit if FAULTS_STARTED.exists() else CALM_PAUSE_SECONDS)


class DeepGroup:
    """The messages that make the group deep. They are never due, and are cancelled at the end."""

    def __init__(self, depth: int) -> None:
        # No publication has this number, so any effect is reported as uncommitted.
        payload = {"number": 0, "fault": "", "defect": ""}
        # The operator only advances messages that are more distant.
        message = Outgoing(CONTESTED.topic, payload, group=GROUP, delay=DISTANT_SECONDS / 4)
        self._ids: list[str] = []
        # A large commit would leave unsent rows, which make the next message wait in the outbox.
        for chunk in chunked([message] * depth, MAX_BATCH_ROWS):
            with transaction.atomic():
                self._ids += publish_many(chunk)

    def cancel_remaining(self) -> None:
        kept = KeptMessage.objects.filter(message_id__in=self._ids).order_by("id")
        with contextlib.suppress(GroupQueueError):
            for message_id in kept.values_list("message_id", flat=True):
                get_queue().cancel(message_id)


def watch_calm_period(cluster: Cluster, seconds: float) -> None:
    """Let the cancellers run without faults, and record any restore of their group.

    A restore that finds nothing missing logs nothing, but it lists a deep group in `restoring`.
    """
    shards, started = get_queue().shards, time.monotonic()
    prefix = shards.prefix(shards.layout.shard_of(GROUP))
    primary = cluster.get_primary(prefix)
    [kept] = send_command(primary, "KEYS", f"{prefix}:kept:*")
    key = kept.replace(b":kept:", b":restoring:")
    while (overtime := time.monotonic() - started - seconds) < MAX_CALM_OVERTIME_SECONDS:
        if overtime > 0 and _count_cancels() >= MIN_CALM_CANCELS:
            return
        for _ in range(25):
            time.sleep(0.01)
            with contextlib.suppress(redis.ResponseError):
                if send_command(primary, "EXISTS", key):
                    record("restored", text=f"{GROUP} was being restored", at=time.time())


def _count_cancels() -> int:
    return sum(event.event == "cancel" for event in read_records(CONFIG.records))
