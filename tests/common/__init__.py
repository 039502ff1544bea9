"""Tests for the helpers that know nothing about queues."""
