"""Tests for operator actions, mostly through the commands."""
