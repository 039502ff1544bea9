"""Tests for `groupqueue.outbox`."""
