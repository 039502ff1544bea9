"""Unit tests for `groupqueue.core`. They don't need a server."""
