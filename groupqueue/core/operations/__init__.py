"""Flows that change a queue in several calls or on several shards."""
