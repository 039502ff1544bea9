"""Interrupt the calls of a busy worker that has its own servers.

The other faults of a run can separate a call from its lease, or a process from its supervisor,
which voids the guarantees that are checked here.
"""
