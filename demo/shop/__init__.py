"""The orders of the admin demo."""
