"""Tests for sharded queues and resharding."""
