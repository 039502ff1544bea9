"""Send outbox rows to their queue, exactly once and in order.

Senders take no locks. Each reads all of a group's rows in order, so a message is never sent before
an earlier one. The server stores each id only once (see `find_relayed` in lua/publish/_outbox.lua),
so it is safe for several processes to send the same row, or to crash at any point.

commit.py and backlog.py choose the rows to send, and base.py sends them. A *disposal* decides what
then happens to a row: it is deleted (disposal.py), deleted once the replicas have its message
(confirming.py), or kept (keeping.py). background.py runs batch.py, a variant of commit.py,
outside the request, and on_demand.py runs commit.py for a caller that can't wait for that.
"""
