"""Tests for `Queue`."""
