"""Fault-injection tests for Redis Cluster and Sentinel."""
