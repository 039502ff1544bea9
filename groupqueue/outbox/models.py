"""Models for the outbox and inbox."""

from __future__ import annotations

from typing import Any, ClassVar, Self, TypeVar

from django.db import models

from groupqueue.outbox.indexes import RejectedIndex, WaitingIndex

M = TypeVar("M", bound=models.Model)


class _UncachedManager(models.Manager[M]):
    """Bypasses django-cacheops, which doesn't see the raw SQL that changes these tables."""

    def get_queryset(self) -> models.QuerySet[M]:
        rows: Any = super().get_queryset()
        return rows.nocache() if hasattr(rows, "nocache") else rows  # type: ignore[no-any-return]


class _Model(models.Model):
    objects: ClassVar[_UncachedManager[Self]] = _UncachedManager()

    class Meta:
        abstract = True


class OutgoingMessage(_Model):
    """A message published in a transaction. With DURABLE, it may already have been sent."""

    message_id = models.CharField(max_length=32)
    queue = models.CharField(max_length=64)
    group_key = models.CharField(max_length=32)
    """A digest of the group name, so that comparisons don't depend on the collation."""
    size = models.PositiveIntegerField()
    """The size of the envelope in bytes."""
    envelope = models.BinaryField()
    published_ms = models.BigIntegerField()
    """A timestamp in epoch milliseconds, from the publisher's clock."""
    refused = models.TextField(default="")
    """The reason the queue rejected the message, or an empty string if it is pending."""

    class Meta:
        indexes = (
            models.Index(fields=("message_id",), name="gq_outgoing_message"),
            RejectedIndex(fields=("queue", "group_key"), name="gq_outgoing_rejected"),
            WaitingIndex(fields=("queue", "group_key", "id"), name="gq_outgoing_group"),
            WaitingIndex(fields=("queue", "id"), name="gq_outgoing_queue"),
        )

    def __str__(self) -> str:
        return self.message_id


class InboxRecord(_Model):
    """A record that a message was handled, written in the transaction of a `once` handler."""

    message_id = models.CharField(max_length=32)
    queue_key = models.CharField(max_length=32)
    """A digest of the queue's name, because some collations ignore case."""
    group_name = models.BinaryField()
    seen_ms = models.BigIntegerField()
    """When the message was last known to be in Redis, in epoch milliseconds."""
    # These have no default, so that older workers can insert rows without them.
    ending = models.CharField(max_length=16, null=True)  # noqa: DJ001
    """Why the message has ended without its writes: "declined", "cancelled" or "superseded".

    Other values belong to the *roles* of inbox/removals.py, which aren't records of messages.
    """
    error = models.BinaryField(null=True)
    """The encoded error of a declined or cancelled call. A superseded one has its survivor's id."""

    class Meta:
        constraints = (
            models.UniqueConstraint(fields=("message_id", "queue_key"), name="gq_inbox_message"),
        )
        # Omit the queue, so that the planner never uses this index to look up a message.
        indexes = (models.Index(fields=("seen_ms",), name="gq_inbox_seen"),)

    def __str__(self) -> str:
        return self.message_id


class HandledMessages(_Model):
    """The lease under which a `once` handler last committed for a group (the "fence row").

    Workers from versions that predate `InboxRecord` use only this row to detect redeliveries.
    """

    queue = models.CharField(max_length=64)
    place = models.BinaryField()
    """The name of the leased group, or of the subgroup if the group is concurrent."""
    group_key = models.CharField(max_length=32)
    """A digest of `place`, so that comparisons don't depend on the collation."""
    token = models.BigIntegerField()
    """The fencing token of the last delivery."""
    recorded_token = models.BigIntegerField(null=True)
    """Equal to `token`, unless the row was written by an older worker that has no inbox records."""
    message_ids = models.TextField()
    """Space-separated message ids."""
    handled_ms = models.BigIntegerField(db_index=True)

    class Meta:
        constraints = (
            models.UniqueConstraint(fields=("queue", "group_key"), name="gq_handled_group"),
        )

    def __str__(self) -> str:
        return f"{self.queue} {self.group_key}"


class DatabaseName(_Model):
    """A single row that identifies this database to Redis, regardless of its alias or address."""

    name = models.CharField(max_length=32)

    def __str__(self) -> str:
        return self.name


class KeptMessage(_Model):
    """An unfinished message of a durable queue that has been sent to Redis.

    Its times are on the Redis server's clock.
    """

    message_id = models.CharField(max_length=32)
    queue_key = models.CharField(max_length=32)
    group_key = models.CharField(max_length=32)
    group_name = models.BinaryField()
    size = models.PositiveIntegerField()
    envelope = models.BinaryField()
    place = models.BigIntegerField()
    """The position that the shard gave the message. POSITION is a keyword in SQL."""
    previous = models.BigIntegerField()
    """The position of the group's preceding row when this one was kept, or 0."""
    joins = models.BigIntegerField()
    """Orders a group's rows as their messages joined it, or joined the dead letters."""
    committed_ms = models.BigIntegerField()
    """The commit time, or 0 if no option depends on it."""
    due_ms = models.BigIntegerField()
    dead = models.BinaryField(null=True)
    """The fields of the message's dead letter, if it is one."""
    changed_us = models.BigIntegerField(default=0)
    """The time of the last change that was applied to the row."""
    checked = models.BigIntegerField(default=0)
    """The number of the last check that found the message in Redis; see `Checkpoint.covered`."""

    class Meta:
        # Two senders can't both extend a group from the same row.
        constraints = (
            models.UniqueConstraint(
                fields=("group_key", "queue_key", "previous"), name="gq_kept_previous"
            ),
        )
        indexes = (
            models.Index(fields=("group_key", "queue_key", "joins", "id"), name="gq_kept_joins"),
            models.Index(fields=("message_id",), name="gq_kept_message"),
            models.Index(fields=("queue_key", "checked", "id"), name="gq_kept_checked"),
        )

    def __str__(self) -> str:
        return self.message_id


class KeptCheckpoint(_Model):
    """The proof that a durable queue's shards still have the rows that were found there."""

    queue_key = models.CharField(max_length=32, unique=True)
    number = models.BigIntegerField()
    """The number of the current check. Rows with a lower one have yet to be checked."""
    tokens = models.TextField()
    """A JSON object with the token that each shard must have."""

    def __str__(self) -> str:
        return self.queue_key


class QueueState(_Model):
    """A fact about a durable queue other than a message, such as a pause. See durable/state.py."""

    queue_key = models.CharField(max_length=32)
    name_key = models.CharField(max_length=32)
    """A digest of `name`, so that comparisons don't depend on the collation."""
    name = models.BinaryField()
    value = models.TextField()
    """JSON in ASCII, which every character set can store."""

    class Meta:
        constraints = (
            models.UniqueConstraint(fields=("name_key", "queue_key"), name="gq_state_name"),
        )

    def __str__(self) -> str:
        return self.name_key
