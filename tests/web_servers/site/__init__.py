"""A site whose requests enqueue numbered tasks."""
