"""Tests for `groupqueue.worker.services`."""
