"""Tests for `groupqueue.worker.supervisor`."""
