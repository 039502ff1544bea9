"""Check the documentation against the code."""
