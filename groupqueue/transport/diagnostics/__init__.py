"""Checks of a server's version, configuration and permissions."""
