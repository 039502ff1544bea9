"""Manage the project's database connections, whichever feature uses them."""
