"""How do log records of structlog say to which message they belong?"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from structlog.contextvars import bound_contextvars

if TYPE_CHECKING:
    from groupqueue.handler_call import Call


class StructlogMiddleware:
    """Binds the fields of the message that is handled, for the time of the call.

    Of a batch they are those of its first message, and `messages` says how many there are.
    """

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Bind the fields by the names that groupqueue's own log records have."""
        delivery = call.deliveries[0]
        fields = {
            "message_id": delivery.id,
            "group": delivery.group,
            "topic": delivery.topic,
            "queue": delivery.queue,
            "attempt": delivery.attempt,
        }
        if call.handler.batch is not None:
            fields["messages"] = len(call.deliveries)
        with bound_contextvars(**fields):
            yield
