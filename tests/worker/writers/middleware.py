"""Middleware that manages transactions."""

import contextlib
from collections.abc import Iterator

from django.db import transaction

from groupqueue.middleware import Call


class AtomicMiddleware:
    def handling(self, call: Call) -> transaction.Atomic:
        return transaction.atomic()


class StepsMiddleware:
    uses_database = True

    @contextlib.contextmanager
    def handling(self, call: Call) -> Iterator[None]:
        from tests.worker.writers.handlers import run_steps

        yield
        if call.outcome == "handled":
            run_steps(call.delivery.payload.get("after", []))
