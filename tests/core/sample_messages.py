"""A message and a lease for tests that need no server."""

from __future__ import annotations

from groupqueue.core.codec import Content
from groupqueue.core.messages import Lease

LEASE = Lease("group-1", 7001, "0" * 32, b"body", 3, 6, 2, 1796007991297, 1796007999000)


CONTENT = Content("orders.paid", {"id": 17}, {"trace": "x"})
