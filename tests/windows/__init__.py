"""Tests that only run on Windows. `make test-windows` runs them under wine."""
