"""The kinds of test messages, with their publish options and guarantees.

To add a kind, add an entry to KINDS and a handler if necessary. Publishers, the oracle and the
coverage report all read KINDS. A new guarantee also needs a check in the oracle.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync
from django.db import connection
from django.utils.module_loading import import_string

from groupqueue import apublish, publish
from proof.commits import limited_tasks
from proof.commits.history import Defect, Order
from proof.commits.limited_tasks import EQUAL
from proof.commits.models import Publication
from proof.commits.oracle import DISTANT_SECONDS, EDITED, WITHDRAWN

WIDTH = 3
EQUAL_KEY_SECONDS = 2
"""Equal calls change their key this often, or a later run would hide a missed change."""
GROUP_COUNTS = {"limited": 16, limited_tasks.FAMILY: len(limited_tasks.LIMITS), EQUAL: 2}
"""The number of groups of each family that doesn't use the default."""

Payload = dict[str, Any]


def _publish(topic: str, payload: Payload, row: Publication, **options: Any) -> str:
    if row.order == "eta":
        options["eta"] = datetime.datetime.fromtimestamp(row.due_at, datetime.UTC)
    elif row.delay:
        options["delay"] = row.delay
    return publish(topic, payload, group=row.group, **options)


def _apublish(topic: str, payload: Payload, row: Publication) -> str:
    return async_to_sync(apublish)(topic, payload, group=row.group)


def _publish_twice(topic: str, payload: Payload, row: Publication) -> str:
    # Don't use the row number: after a crash, PostgreSQL may reuse numbers of rolled-back rows.
    key = f"{row.group} {row.due_at}"
    message_id = _publish(topic, payload, row, dedup_key=key)
    _publish(topic, payload, row, dedup_key=key)
    return message_id


def _publish_ungrouped(topic: str, payload: Payload, _row: Publication) -> str:
    return publish(topic, payload, group=None)


def enqueue(name: str, payload: Payload, row: Publication) -> str:
    """Enqueue the task with the given name."""
    task = import_string(f"proof.commits.handlers.{name}")
    if row.group in limited_tasks.LIMITS:
        task = task.using(concurrency=limited_tasks.LIMITS[row.group], concurrency_key=row.group)
    else:
        task = task.using(group=row.group)
    if row.delay:
        task = task.using(run_after=datetime.datetime.fromtimestamp(row.due_at, datetime.UTC))
    return task.enqueue(payload).id


def _enqueue_newest(name: str, payload: Payload, row: Publication) -> str:
    task = import_string(f"proof.commits.coalesced_tasks.{name}")
    return task.using(group=row.group).enqueue(payload).id


def _enqueue_equal(name: str, _payload: Payload, row: Publication) -> str:
    task = import_string(f"proof.commits.coalesced_tasks.{name}")
    row.group = f"{row.group}-{name}-{row.due_at // EQUAL_KEY_SECONDS:.0f}"
    if row.delay:
        task = task.using(run_after=datetime.datetime.fromtimestamp(row.due_at, datetime.UTC))
    # The middleware and the operator read the number and the defect of every payload.
    return task.enqueue({"key": row.group, "number": -1, "defect": ""}).id


@dataclass(frozen=True)
class Kind:
    """A message type, defined by how it is published and handled."""

    name: str
    family: str
    """Message kinds in the same family are published to the same groups."""
    topic: str
    send: Callable[[str, Payload, Publication], str] = _publish
    once: bool = True
    order: Order = "fifo"
    delays: tuple[float, ...] = (0.0,)
    coalesces: bool = False
    has_rejects: bool = False
    """Whether some messages that follow another one in their transaction are always rejected."""
    has_declines: bool = False
    """Whether some messages are declined until a later one has committed."""

    def publish(
        self,
        group: str,
        *,
        delay: float = 0.0,
        fault: str = "",
        defect: Defect = "",
        parent: int = 0,
    ) -> str:
        """Publish a message and store its Publication in the current transaction. Return its id."""
        with connection.cursor() as cursor:
            cursor.execute("SELECT txid_current(), nextval('commits_publication_number_seq')")
            transaction, number = cursor.fetchone()
        row = Publication(
            number=number,
            kind=self.name,
            group=group,
            transaction=transaction,
            once=self.once,
            order=self.order,
            delay=delay,
            coalesces=self.coalesces,
            due_at=time.time() + delay,
            defect=defect,
            parent=parent,
        )
        payload = {"number": number, "fault": fault, "defect": defect}
        row.message_id = self.send(self.topic, payload, row)
        row.save(force_insert=True)
        return row.message_id


_DELAYS = (0.05, 0.5, 2.0)
_publish_concurrent = partial(_publish, width=WIDTH)
_concurrency_kind = partial(Kind, family=limited_tasks.FAMILY, send=enqueue, order="none")
# A run writes other calls' effects too, so even `once` can't rule out a repeated one.
_equal_kind = partial(Kind, family=EQUAL, send=_enqueue_equal, once=False, order="none")

CONCURRENCY = _concurrency_kind("concurrency_once", topic="once_task")
LIMITED = Kind("limited", "limited", "once")
KINDS = (
    Kind("once", "strict", "once"),
    Kind("async", "strict", "async", _apublish),
    Kind("batch", "strict", "batch"),
    Kind("async_batch", "strict", "async_batch"),
    Kind("mixed", "strict", "mixed"),
    Kind("async_mixed", "strict", "async_mixed"),
    Kind("plain_mixed", "strict", "plain_mixed", once=False),
    Kind("forwarding", "strict", "forward"),
    Kind("deduplicated", "strict", "once", _publish_twice),
    Kind("expiring", "strict", "once", partial(_publish, expires_in=86_400)),
    Kind("hold", "strict", "batch", partial(_publish, hold=True), delays=(0.3,)),
    Kind("plain", "strict", "plain", once=False),
    Kind("plain_batch", "strict", "plain_batch", once=False),
    Kind("task", "strict", "sync_task", enqueue, once=False),
    Kind("async_task", "strict", "async_task", enqueue, once=False),
    Kind("delay", "strict", "batch", order="delay", delays=_DELAYS),
    Kind("eta", "strict", "once", order="eta", delays=_DELAYS),
    Kind("delayed_task", "strict", "sync_task", enqueue, once=False, order="eta", delays=_DELAYS),
    Kind("batch_window", "strict", "batch_window"),
    Kind("mixed_window", "strict", "mixed_window"),
    Kind("gather", "strict", "gather"),
    Kind("reject_batch", "strict", "batch", has_rejects=True),
    Kind("reject_mixed", "strict", "mixed", has_rejects=True),
    Kind("reject_async_mixed", "strict", "async_mixed", has_rejects=True),
    Kind("exit", "strict", "exit", once=False),
    Kind("async_exit", "strict", "async_exit", once=False),
    Kind("exit_batch", "strict", "exit_batch", once=False),
    Kind("once_task", "strict", "once_task", enqueue),
    Kind("async_once_task", "strict", "async_once_task", enqueue),
    Kind("declining_task", "strict", "once_task", enqueue, has_declines=True),
    Kind("declining_async_task", "strict", "async_once_task", enqueue, has_declines=True),
    Kind("declining_batch", "strict", "batch", has_declines=True),
    Kind("declining_mixed", "strict", "async_mixed", has_declines=True),
    Kind("slow", "slow", "slow"),
    Kind("async_slow", "slow", "async_slow"),
    LIMITED,
    Kind("limited_mixed", "limited", "mixed"),
    # This family has no delays, so the oracle knows which messages are consecutive.
    Kind("coalesce", "edits", "coalesce", coalesces=True),
    Kind("coalesce_window", "edits", "coalesce_window", coalesces=True),
    Kind("plain_coalesce", "edits", "plain_coalesce", once=False, coalesces=True),
    Kind("coalesce_once_task", "edits", "newest_once", _enqueue_newest, coalesces=True),
    Kind("coalesce_task", "edits", "newest_async", _enqueue_newest, once=False, coalesces=True),
    Kind("between_edits", "edits", "once"),
    _equal_kind("equal", topic="equal", delays=(0.0, 0.0, 0.5)),
    _equal_kind("equal_async_once", topic="equal_async_once", delays=(0.0, 0.0, 0.5)),
    Kind("wide", "wide", "async", _publish_concurrent, order="none"),
    Kind("wide_mixed", "wide", "async_mixed", _publish_concurrent, order="none"),
    Kind("wide_delay", "wide", "batch", _publish_concurrent, order="none", delays=_DELAYS),
    # A group's width is reset when it drains, so these groups are only sometimes concurrent.
    Kind("widened", "wide", "once", order="none"),
    CONCURRENCY,
    _concurrency_kind("concurrency_async_once", topic="async_once_task"),
    _concurrency_kind("concurrency_delayed", topic="sync_task", once=False, delays=_DELAYS),
    Kind("ungrouped_mixed", "ungrouped", "mixed", _publish_ungrouped, order="none"),
    Kind("ungrouped", "ungrouped", "once", _publish_ungrouped, order="none"),
)
FORWARDED = Kind("forwarded", "forwarded", "async")
"""The kind of message that handlers publish."""

_publish_held = partial(_publish, hold=True)
_publish_distant = partial(_publish, delay=DISTANT_SECONDS)
ACTION_KINDS = {
    "purge": Kind("purged", WITHDRAWN, "once", _publish_held, order="none"),
    "skip": Kind("skipped", WITHDRAWN, "once", _publish_held, order="none"),
    "cancel": Kind("cancelled", WITHDRAWN, "once", order="none"),
    "cancel_task": Kind("cancelled_task", WITHDRAWN, "once_task", enqueue, order="none"),
    "cancel_queued_task": Kind(
        "cancelled_queued_task", WITHDRAWN, "once_task", enqueue, order="none"
    ),
    "cancel_limited_task": _concurrency_kind("cancelled_limited_task", topic="once_task"),
    "cancel_equal_task": _equal_kind("cancelled_equal_task", topic="equal_retried"),
    "postpone": Kind("postponed", "rescheduled", "once", order="none"),
    "postpone_held": Kind("postponed_held", "rescheduled", "once", _publish_held),
    "advance": Kind("advanced", "rescheduled", "once", _publish_distant, order="none"),
    "edit": Kind("edited", EDITED, "editable"),
}
"""The kind of message that each operator action is applied to."""
BEFORE_ACTION = Kind("before_action", WITHDRAWN, "once", _publish_held)
AFTER_ACTION = Kind("after_action", WITHDRAWN, "once")
AROUND_CRASH = Kind("around_crash", "crashed", "once", partial(_publish, expires_in=86_400))
"""Its expiry makes the publisher move the row at once."""
CONTESTED = Kind("contested", "contested", "once", order="none")
"""The kind of message that several processes publish to one group and cancel."""
CONTROLLED = Kind("controlled", "stopped", "once")
"""The kind of message that waits for a pause or a stop to end."""
