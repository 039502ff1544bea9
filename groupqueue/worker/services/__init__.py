"""Background services of a worker process."""
