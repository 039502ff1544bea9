"""Tests for `groupqueue.worker.dispatch`."""
