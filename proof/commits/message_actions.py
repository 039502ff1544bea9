"""Publish messages that have to wait, and then withdraw, reschedule or edit them."""

from __future__ import annotations

import contextlib
import datetime
import itertools
import json
import threading
import time
from collections.abc import Iterator
from functools import partial

from django.db import Error, connection, transaction

from groupqueue import get_queue, tasks
from groupqueue.actions import edit_payload
from groupqueue.actions.base import ActionContext
from groupqueue.exceptions import GroupQueueError
from proof.commits import limited_tasks
from proof.commits.message_kinds import ACTION_KINDS, AFTER_ACTION, BEFORE_ACTION, CONCURRENCY
from proof.commits.oracle import EDITED, WITHDRAWN
from proof.commits.state import PUBLISHING_PAUSED, record, record_crash

ROUND_SECONDS = 0.2
DELAY_SECONDS = 3.0
MERGE_SECONDS = 0.5
EDITED_SECONDS = 10.0


class MessageOperator(threading.Thread):
    """Acts on one message at a time, each in a new group."""

    def __init__(self) -> None:
        super().__init__(name="message-actions", daemon=True)
        self.is_acting = threading.Event()
        """Set while an action is in progress."""
        self._queue = get_queue(fail_fast=True)
        self._stopping = threading.Event()

    @record_crash()
    def run(self) -> None:
        for number, action in enumerate(itertools.cycle(ACTION_KINDS)):
            if self._stopping.wait(ROUND_SECONDS):
                break
            try:
                if not PUBLISHING_PAUSED.exists():
                    self._perform(action, f"{ACTION_KINDS[action].family}-{number}")
            except (Error, GroupQueueError):  # The action may or may not have taken effect.
                connection.close()
        connection.close()

    def stop(self) -> None:
        """Stop once the current action has finished."""
        self._stopping.set()
        if self.is_alive():
            self.join()

    def _perform(self, action: str, group: str) -> None:
        publish = transaction.atomic()(partial(ACTION_KINDS[action].publish, group))
        if action == "edit":
            publish(fault="halt")
            self._edit_halted()
        elif action == "advance":
            self._reschedule(action, publish())
        elif action == "cancel_queued_task":
            # The task waits in the middle of its group, whose other messages must keep their order.
            with transaction.atomic():
                BEFORE_ACTION.publish(group, delay=DELAY_SECONDS)
                message_id = ACTION_KINDS[action].publish(group, defect=WITHDRAWN)
                AFTER_ACTION.publish(group)
            self._withdraw(action, group, message_id)
        elif action == "cancel_limited_task":
            key = min(limited_tasks.LIMITS)  # It has one slot, so the second call has to wait.
            with transaction.atomic():
                CONCURRENCY.publish(key)
                message_id = ACTION_KINDS[action].publish(key, defect=WITHDRAWN)
                CONCURRENCY.publish(key)
            self._withdraw(action, key, message_id)
        elif action == "cancel_equal_task":
            self._cancel_equal(action, group)
            return  # The calls are in a generated group, which no other message can join.
        elif action.startswith("postpone"):
            self._reschedule(action, publish(delay=DELAY_SECONDS))
        else:
            self._withdraw(action, group, publish(delay=DELAY_SECONDS, defect=WITHDRAWN))
        # A later message makes senders verify the group, and must not be withdrawn with it.
        with transaction.atomic():
            AFTER_ACTION.publish(group)

    def _cancel_equal(self, action: str, key: str) -> None:
        """Cancel the later two of three equal calls. The first one must still have an effect."""
        publish = partial(ACTION_KINDS[action].publish, key)
        with transaction.atomic():
            publish()
            survivor_id = publish(defect=WITHDRAWN)
            delayed_id = publish(defect=WITHDRAWN, delay=MERGE_SECONDS)
        self._withdraw(action, key, delayed_id)
        self._stopping.wait(MERGE_SECONDS)
        self._withdraw(action, key, survivor_id)

    def _withdraw(self, action: str, group: str, message_id: str) -> None:
        with self._acting() as started:
            if action == "purge":
                has_succeeded = self._queue.purge(group) > 0
            elif action == "cancel":
                has_succeeded = self._queue.cancel(message_id)
            elif action.endswith("_task"):
                has_succeeded = tasks.cancel(message_id)
            else:
                record("dead_lettered", id=message_id)
                has_succeeded = self._queue.skip(group, message_id) == "ok"
        if has_succeeded:
            times = {"start": started, "end": time.time()}
            record("withdrawn", message_id=message_id, is_task=action.endswith("_task"), **times)
            record(f"actions.{action}")

    def _reschedule(self, action: str, message_id: str) -> None:
        with self._acting() as started:
            due_at = started + 2 * DELAY_SECONDS
            eta = datetime.datetime.fromtimestamp(due_at, datetime.UTC)
            if self._queue.reschedule(message_id, eta=eta):
                # The other operator may also advance the message, so it has no earliest time.
                _record_change(action, message_id, started, 0 if action == "advance" else due_at)

    def _edit_halted(self) -> None:
        """Edit the messages of earlier rounds, so that no round has to wait for a worker."""
        context = ActionContext(queue=self._queue, name="edit", user="proof", source="proof")
        for view in self._queue.halted():
            if not view.group.startswith(EDITED):
                continue
            message = edit_payload.read(self._queue, view.group)
            if not isinstance(message, edit_payload.EditableMessage):
                continue
            with self._acting() as started:
                # The handler snoozes until then, which leaves time for a loss.
                text = json.dumps(message.value | {"edited_until": started + EDITED_SECONDS})
                if edit_payload.edit(context, view.group, text, digest=message.digest).succeeded:
                    _record_change("edit", message.lease.id, started, 0)

    @contextlib.contextmanager
    def _acting(self) -> Iterator[float]:
        self.is_acting.set()
        try:
            yield time.time()
        finally:
            self.is_acting.clear()


def _record_change(action: str, message_id: str, started: float, due_at: float) -> None:
    record("changed", message_id=message_id, start=started, end=time.time(), due_at=due_at)
    record(f"actions.{action}")
