"""Tests for the benchmark tools and the fairness guarantees. They don't depend on speed."""
