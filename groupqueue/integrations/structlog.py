"""Add the current message's details to structlog records."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from structlog.contextvars import bound_contextvars

if TYPE_CHECKING:
    from groupqueue.handlers.call import Call


class StructlogMiddleware:
    """Bind the message's id, group, topic, queue and attempt while its handler runs.

    For a batch, these describe the first message, and `messages` holds the batch size.
    """

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        """Bind the fields, using the same names as groupqueue's own log records.

        Args:
            call: The handler call.
        """
        delivery = call.deliveries[0]
        fields = {
            "message_id": delivery.id,
            "group": delivery.group,
            "topic": delivery.topic,
            "queue": delivery.queue,
            "attempt": delivery.attempt,
        }
        if delivery.name != delivery.topic:
            fields["message_name"] = delivery.name
        if call.handler.batch is not None:
            fields["messages"] = len(call.deliveries)
        with bound_contextvars(**fields):
            yield
