"""Tests for the test suite itself, its dependencies and its CI jobs."""
