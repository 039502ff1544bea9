"""Tests for `groupqueue.worker.execution`."""
