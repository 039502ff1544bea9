"""Transactional outbox and inbox: committed messages are published and handled exactly once.

This is a separate Django app, `groupqueue.outbox`, because it has database tables.

A publisher inserts a row for each message in the application's transaction (queries.py), and sends
the rows to Redis after the commit (senders/commit.py). A worker sends whatever is left (relay.py).
A sent row is deleted, except that a durable queue keeps it until its message is finished
(durable/).

These terms are used throughout:

- A row is *pending* while it is in the outbox table, unless the queue has *rejected* its message.
- A *kept* row has been sent and moved to a durable queue's table of unfinished messages. A group's
  last kept row is its *tail*.
- A row's *key* is its primary key. A *group key* is the digest of a group's name.
- `using` is a database's alias in Django. The database's *name* is a random id that is stored in
  the database, and identifies it to Redis.
"""
