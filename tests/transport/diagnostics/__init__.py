"""Tests for `groupqueue.transport.diagnostics`."""
