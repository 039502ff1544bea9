"""Tests for the monitoring views."""
