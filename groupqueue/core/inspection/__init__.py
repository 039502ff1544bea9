"""Read-only queries about queues, groups and messages."""
