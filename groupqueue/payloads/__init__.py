"""Redact, search, export and compare payloads, and read the typed arguments of tasks."""
