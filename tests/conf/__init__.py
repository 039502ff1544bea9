"""Tests for `groupqueue.conf`."""
