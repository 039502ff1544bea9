"""Tests for the benchmark tools and the fairness guarantees. None of them asserts on speed."""
