"""Measure common variations of a worker, each as a ratio to a baseline in the same run."""
