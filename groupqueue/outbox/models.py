"""What is kept in a database for its queues?"""

from __future__ import annotations

from django.db import models


class OutgoingMessage(models.Model):
    """A message that was published in a transaction, until a queue has it."""

    message_id = models.CharField(max_length=32)
    queue = models.CharField(max_length=64)
    group_key = models.CharField(max_length=32)
    """A digest of the group: databases compare texts in ways of their own."""
    size = models.PositiveIntegerField()
    """Bytes of the envelope."""
    envelope = models.BinaryField()
    published_ms = models.BigIntegerField()
    """Epoch ms, by the clock of the process that published it."""
    refused = models.TextField(default="")
    """Why the queue will never take it; empty while it waits."""

    class Meta:
        indexes = (
            models.Index(fields=("group_key", "id"), name="gq_outgoing_group"),
            models.Index(fields=("queue", "id"), name="gq_outgoing_queue"),
            models.Index(fields=("message_id",), name="gq_outgoing_message"),
        )

    def __str__(self) -> str:
        return self.message_id


class InboxRecord(models.Model):
    """A message whose handler with `once` has committed."""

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
        # Without the queue, so that the planner never picks this index to look up a message.
        indexes = (models.Index(fields=("seen_ms",), name="gq_inbox_seen"),)

    def __str__(self) -> str:
        return self.message_id


class HandledMessages(models.Model):
    """A group's fence row: the last lease under which a handler with `once` has committed.

    Workers of releases without `InboxRecord` detect redeliveries by this row alone.
    """

    queue = models.CharField(max_length=64)
    place = models.BinaryField()
    """The group, or a wide group's started message, as the queue names it."""
    group_key = models.CharField(max_length=32)
    """A digest of it: databases compare texts in ways of their own."""
    token = models.BigIntegerField()
    """The fencing token of the last delivery."""
    recorded_token = models.BigIntegerField(null=True)
    """Equal to `token` unless an older worker wrote the row, without inbox records."""
    message_ids = models.TextField()
    """The ids, with a space between them."""
    handled_ms = models.BigIntegerField(db_index=True)

    class Meta:
        constraints = (
            models.UniqueConstraint(fields=("queue", "group_key"), name="gq_handled_group"),
        )

    def __str__(self) -> str:
        return f"{self.queue} {self.group_key}"


class DatabaseName(models.Model):
    """What queues call this database, whichever project asks and by whatever address; one row."""

    name = models.CharField(max_length=32)

    def __str__(self) -> str:
        return self.name
