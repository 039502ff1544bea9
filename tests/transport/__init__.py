"""Tests for `groupqueue.transport` and the Lua scripts."""
