"""Measure a worker's throughput on common workloads, relative to a baseline from the same run."""
