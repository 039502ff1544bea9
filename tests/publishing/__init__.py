"""Tests for publishing."""
