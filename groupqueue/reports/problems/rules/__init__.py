"""The rules that turn evidence into problems, by subject. None of them reads from a server."""
