"""Transactional outbox and inbox: committed messages are published and handled exactly once.

This is a separate Django app, `groupqueue.outbox`, because it has database tables.
"""
