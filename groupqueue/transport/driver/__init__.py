"""Adapters around redis-py: clients, nodes, clusters and credentials."""
