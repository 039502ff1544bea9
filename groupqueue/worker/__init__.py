"""The worker: a supervisor and the child processes that run handlers."""
