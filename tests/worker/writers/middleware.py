"""A middleware that wrongly holds a transaction around the handler."""

from django.db import transaction

from groupqueue.middleware import Call


class AtomicMiddleware:
    def handling(self, call: Call) -> transaction.Atomic:
        return transaction.atomic()
