"""Tasks with `coalesce`. Workers import this module when they receive the first call.

Equal calls can't carry the number of their publication. Like a task that reindexes, a run writes
the effects of all publications of its key that it can see, so a missed change is reported as lost.
"""

from __future__ import annotations

import time

from asgiref.sync import sync_to_async
from django.db.models import Exists, OuterRef

from groupqueue.tasks import task
from proof.commits import handlers
from proof.commits.message_kinds import Payload
from proof.commits.models import Effect, Publication
from proof.commits.oracle import ROUNDING_SECONDS
from proof.commits.state import is_first_time

WORK_SECONDS = 0.02


@task(coalesce=True, once=True)
def newest_once(payload: Payload) -> None:
    handlers.once_task.call(payload)


@task(coalesce=True, window=handlers.WINDOW_SECONDS)
async def newest_async(payload: Payload) -> None:
    await handlers.async_task.acall(payload)


@task(coalesce=True)
def equal(payload: Payload) -> None:
    _apply_changes(payload["key"])


@task(coalesce=True, once=True, window=handlers.WINDOW_SECONDS)
async def equal_async_once(payload: Payload) -> None:
    await sync_to_async(_apply_changes)(payload["key"])


@task(coalesce=True, backoff=(2, 2))
def equal_retried(payload: Payload) -> None:
    """Fail at first, which leaves time to cancel the call that has superseded the others."""
    if is_first_time(payload["key"]):
        raise RuntimeError("injected")
    _apply_changes(payload["key"])


def _apply_changes(key: str) -> None:
    has_effect = Exists(Effect.objects.filter(number=OuterRef("number")))
    changes = Publication.objects.filter(
        ~has_effect, group=key, defect="", due_at__lte=time.time() + ROUNDING_SECONDS
    )
    unapplied = list(changes)
    time.sleep(WORK_SECONDS)  # A change that is committed now needs another run.
    if any(change.number % 10 == 0 and is_first_time(change.number) for change in unapplied):
        raise RuntimeError("injected")
    Effect.objects.bulk_create(Effect(number=change.number, at=time.time()) for change in unapplied)
