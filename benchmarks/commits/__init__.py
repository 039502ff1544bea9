"""Benchmark transactional publishing and exactly-once handlers."""
