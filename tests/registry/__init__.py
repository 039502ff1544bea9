"""Tests for the registry of handlers and tasks."""
