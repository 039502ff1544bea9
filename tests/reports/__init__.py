"""Tests for what the admin and the commands read about a queue."""
