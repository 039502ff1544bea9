"""Tests for declaring handlers."""
