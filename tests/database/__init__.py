"""Tests for timeouts and recovery of database connections."""
