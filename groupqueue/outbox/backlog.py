"""What waits in databases for a queue? Can be asked without the app, too."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from django.db import Error as DatabaseFault
from django.db import connections
from django.db.models import Count, Min, Q

from groupqueue import conf
from groupqueue.handlers import registered
from groupqueue.outbox.connections import discard_if_broken


class Backlog(NamedTuple):
    """What databases have for a queue."""

    waiting: int = 0
    longest_wait_seconds: float = 0.0
    refused: int = 0
    """Messages that the queue does not take."""
    trouble: str = ""
    """Why a database could not be asked."""

    @property
    def text(self) -> str:
        """Say it in English; empty when there is nothing to say."""
        waiting = f"messages waiting in the database: {self.waiting:,}" if self.waiting else ""
        refused = f"refused there: {self.refused:,}" if self.refused else ""
        return ", ".join(filter(None, (waiting, refused, self.trouble)))


def get_outbox_databases(queue: str) -> Sequence[str]:
    """Return the databases in which messages for a queue may wait."""
    once = (handler.once for handler in registered().values() if handler.once)
    return tuple(dict.fromkeys((*conf.get_config(queue).outbox, *once)))


def get_backlog(queue: str, group: str | None = None) -> Backlog | None:
    """Return what waits for a queue, or for one of its groups; None where nothing ever does."""
    databases = get_outbox_databases(queue)
    if not databases:
        return None
    found = [_ask(using, queue, group) for using in databases]
    return Backlog(
        sum(each.waiting for each in found),
        max(each.longest_wait_seconds for each in found),
        sum(each.refused for each in found),
        "; ".join(each.trouble for each in found if each.trouble),
    )


def has_row(queue: str, message_id: str) -> bool:
    """Say whether a message is still in a database."""
    for using in get_outbox_databases(queue):
        from groupqueue.outbox.queries import existing  # noqa: PLC0415 - needs its app

        if existing(using, [message_id]):
            return True
    return False


def _ask(using: str, queue: str, group: str | None) -> Backlog:
    from groupqueue.outbox.queries import key_of, of_queue  # noqa: PLC0415 - needs its app

    waits = Q(refused="")
    was_open = connections[using].connection is not None
    try:
        asked = of_queue(using, queue)
        if group is not None:
            asked = asked.filter(group_key=key_of(group))
        told = asked.aggregate(
            waiting=Count("pk", filter=waits),
            set_aside=Count("pk", filter=~waits),
            since_ms=Min("published_ms", filter=waits),
        )
    except DatabaseFault as error:
        if connections[using].autocommit:
            discard_if_broken(using, error)
        return Backlog(trouble=f"database {using!r} cannot be asked what waits in it: {error}")
    finally:
        if not was_open:  # perhaps this thread ends, and nothing else closes it
            connections[using].close()
    age_seconds = time.time() - (told["since_ms"] or 0) / 1000 if told["waiting"] else 0.0
    return Backlog(told["waiting"], round(max(0.0, age_seconds), 3), told["set_aside"])
