"""Temporary servers and a TCP proxy, shared by tests/, proof/ and benchmarks/."""
