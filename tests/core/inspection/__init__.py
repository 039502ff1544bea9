"""Tests for the queries about queues, groups and messages."""
