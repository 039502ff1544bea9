"""Tests for `groupqueue.core.inspection`."""
