"""A database backend for Django whose statements and commits are calls in the current world."""
