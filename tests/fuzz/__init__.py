"""Fuzz tests: invalid input must be rejected or dead-lettered, never cause a crash."""
