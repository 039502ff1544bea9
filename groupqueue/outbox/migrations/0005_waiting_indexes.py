from django.db import migrations

from groupqueue.outbox.indexes import RejectedIndex, ReplaceIndex, WaitingIndex


class Migration(migrations.Migration):
    atomic = False  # PostgreSQL builds an index concurrently only outside a transaction.

    dependencies = [
        ("groupqueue_outbox", "0004_queue_state"),
    ]

    operations = [
        ReplaceIndex(
            "outgoingmessage",
            RejectedIndex(fields=["queue", "group_key"], name="gq_outgoing_rejected"),
        ),
        ReplaceIndex(
            "outgoingmessage",
            WaitingIndex(fields=["queue", "group_key", "id"], name="gq_outgoing_group"),
        ),
        ReplaceIndex(
            "outgoingmessage", WaitingIndex(fields=["queue", "id"], name="gq_outgoing_queue")
        ),
    ]
