"""Tests for `groupqueue.testing`."""
