"""The parent process that starts, monitors and restarts worker processes."""
