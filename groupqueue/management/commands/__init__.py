"""Entry points of the management commands."""
