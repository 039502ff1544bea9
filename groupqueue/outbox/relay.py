"""Who sends what waits in databases when its publisher could not? One worker for each of them."""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
import time

from django.db import Error, close_old_connections

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox import queries
from groupqueue.outbox.backlog import get_outbox_databases
from groupqueue.outbox.connections import discard_if_broken
from groupqueue.outbox.inbox_pruning import InboxPruner
from groupqueue.outbox.inbox_transaction import autocommit
from groupqueue.outbox.sender import Sender
from groupqueue.transport.connections import new_transport
from groupqueue.transport.redis import RedisTransport

log = logging.getLogger("groupqueue.worker")

EVERY_SECONDS = 1.0
AFTER_ERROR_SECONDS = 0.25
LONGEST_LOOK_SECONDS = 5.0
"""After that the next database has its turn."""


class Relay(threading.Thread):
    """Sends what waits in databases for any queue, where this worker is the one that is chosen.

    It can end at any moment, with its process: another goes on.
    """

    def __init__(self, worker_id: str) -> None:
        super().__init__(name="groupqueue-relay", daemon=True)
        self._tables = [
            TableRelay(queue, using, worker_id)
            for queue in conf.configured_queues()
            for using in get_outbox_databases(queue)
        ]
        self._looking = threading.Lock()
        self._has_sent = False

    def run(self) -> None:
        """Look every second, and sooner while a server is away."""
        while self._tables:
            is_away = any(table.is_away for table in self._tables)
            time.sleep(AFTER_ERROR_SECONDS if is_away else EVERY_SECONDS)
            with self._looking:
                self._look(chosen_only=True)

    def catch_up(self) -> bool:
        """Send now, chosen or not; say whether anything was sent since the last call.

        For a burst that is about to end: the chosen worker may be the burst before.
        """
        with self._looking:
            self._look(chosen_only=False)
            has_sent, self._has_sent = self._has_sent, False
        return has_sent

    def _look(self, *, chosen_only: bool) -> None:
        for table in self._tables:
            self._has_sent |= table.poll(chosen_only=chosen_only) > 0
        with contextlib.suppress(Error):  # The next look reports it.
            close_old_connections()


class TableRelay:
    """What one database has for one queue."""

    def __init__(
        self, queue: str, using: str, worker_id: str, transport: RedisTransport | None = None
    ) -> None:
        self._queue = queue
        self._using = using
        self._worker_id = worker_id
        self._transport = transport
        self._shards = conf.get_config(queue).shards
        self._deleted: dict[str, list[str]] = {}
        self._pruner = InboxPruner(queue, using)
        self._database_name = ""
        self._roles: set[str] = set()
        """The shards on which this worker holds the relay role."""
        self._rotation = itertools.count()
        self._cursor = 0
        self._has_database_failed = False
        self.is_away = False
        """Whether the last look has failed."""

    def poll(self, *, chosen_only: bool = True) -> int:
        """Send what waits, and return how many rows; an error is told once, until it is over."""
        sender = None
        try:
            if self._transport is None:
                self._transport = new_transport(self._queue)
            sender = Sender(self._queue, self._using, self._transport, cursor=self._cursor)
            self._look(self._transport, sender, chosen_only=chosen_only)
        except Exception as error:  # whatever it is, what waits is to be sent once it is over
            self._has_database_failed = not isinstance(error, GroupQueueError)
            if self._has_database_failed:
                self._resign()
                discard_if_broken(self._using, error)
            if not self.is_away:
                fields = {"action": "relay_failed", "queue": self._queue, "database": self._using}
                text = "what waits in database %r for queue %r cannot be sent: %s"
                log.warning(text, self._using, self._queue, error, extra=fields)
            self.is_away = True
        else:
            self.is_away = self._has_database_failed = False
        if sender is None:
            return 0
        self._cursor = sender.cursor
        return sender.sent

    def _look(self, transport: RedisTransport, sender: Sender, *, chosen_only: bool) -> None:
        until = time.monotonic() + LONGEST_LOOK_SECONDS
        # After a database error, send without the role until that works: a healthy worker can
        # take over, and a lone worker still recovers.
        is_chosen = not self._has_database_failed and self._is_chosen(transport)
        must_send = is_chosen or self._has_database_failed or not chosen_only
        if not (must_send or self._finds_unattended_shard(transport)):
            return
        with autocommit(self._using):
            while True:
                sender.send_all(EVERY_SECONDS)  # Then the role has to be renewed.
                if time.monotonic() > until or not (sender.has_more or self._deleted):
                    break
                is_chosen = is_chosen and self._is_chosen(transport)
            if is_chosen:
                self._prune(transport, until)

    def _is_chosen(self, transport: RedisTransport) -> bool:
        """Take or renew the role on all shards. The first one that answers decides."""
        deleted, self._deleted = self._deleted, {}
        self._roles.clear()
        errors = []
        for prefix in self._shards.prefixes:
            try:
                remembered = self._offer(transport, prefix, deleted.get(prefix, []))
            except GroupQueueError as error:
                errors.append(error)
                continue
            if not self._roles:
                return False
            if remembered:
                with autocommit(self._using):
                    gone = remembered - queries.existing(self._using, remembered)
                if gone:
                    self._deleted[prefix] = list(gone)
        if not self._roles:
            raise errors[0]
        return True

    def _finds_unattended_shard(self, transport: RedisTransport) -> bool:
        """Check one shard per look. Its role is vacant if the chosen worker cannot reach it."""
        if others := self._shards.prefixes[1:]:
            with contextlib.suppress(GroupQueueError):
                self._offer(transport, others[next(self._rotation) % len(others)], [])
        is_vacant = bool(self._roles)
        self._resign()
        return is_vacant

    def _offer(self, transport: RedisTransport, prefix: str, deleted: list[str]) -> set[str]:
        """Ask for a shard's role, and return ids that it can forget if their rows are gone."""
        if not self._database_name:
            with autocommit(self._using):
                self._database_name = queries.get_database_name(self._using)
        call = calls.relay(prefix, self._database_name, self._worker_id, deleted)
        _, is_chosen, remembered = transport.perform(call)
        if is_chosen:
            self._roles.add(prefix)
        return set(remembered)

    def _resign(self) -> None:
        self._deleted.clear()
        while self._roles and self._transport:
            call = calls.relay(self._roles.pop(), self._database_name, self._worker_id, resign=True)
            with contextlib.suppress(GroupQueueError):  # The role also expires.
                self._transport.perform(call)

    def _prune(self, transport: RedisTransport, until: float) -> None:
        try:
            self._pruner.prune(transport, until)
        except Exception as error:  # Sending must not depend on pruning.
            discard_if_broken(self._using, error)
            fields = {"action": "prune_failed", "queue": self._queue, "database": self._using}
            log.warning("Could not prune the inbox: %s", error, extra=fields)
