"""Models for the outbox and inbox."""

from __future__ import annotations

from django.db import models


class OutgoingMessage(models.Model):
    """A message published in a transaction. The row is deleted once it has been sent to Redis."""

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
            models.Index(fields=("group_key", "id"), name="gq_outgoing_group"),
            models.Index(fields=("queue", "id"), name="gq_outgoing_queue"),
            models.Index(fields=("message_id",), name="gq_outgoing_message"),
        )

    def __str__(self) -> str:
        return self.message_id


class InboxRecord(models.Model):
    """A record that a message was handled, written in the transaction of a `once` handler."""

    message_id = models.CharField(max_length=32)
    queue_key = models.CharField(max_length=32)
    """A digest of the queue's name, because some collations ignore case."""
    group_name = models.BinaryField()
    seen_ms = models.BigIntegerField()
    """When the message was last known to be in Redis, in epoch milliseconds."""

    class Meta:
        constraints = (
            models.UniqueConstraint(fields=("message_id", "queue_key"), name="gq_inbox_message"),
        )
        # Omit the queue, so that the planner never uses this index to look up a message.
        indexes = (models.Index(fields=("seen_ms",), name="gq_inbox_seen"),)

    def __str__(self) -> str:
        return self.message_id


class HandledMessages(models.Model):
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


class DatabaseName(models.Model):
    """A single row that identifies this database to Redis, regardless of its alias or address."""

    name = models.CharField(max_length=32)

    def __str__(self) -> str:
        return self.name
