"""Tests for the demo project."""
