"""Redact, search, export and compare payloads, for the admin and the `group_queues` command."""
