"""Helpers that the other packages share. They import nothing else from groupqueue."""
