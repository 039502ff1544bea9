"""Tests for the admin pages."""
