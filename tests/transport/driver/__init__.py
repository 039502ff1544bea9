"""Tests for `groupqueue.transport.driver`."""
