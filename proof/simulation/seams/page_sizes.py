"""Shrink the product's pages of rows, so that a few messages exercise its pagination."""

from __future__ import annotations

import inspect

from groupqueue.outbox import queries
from groupqueue.outbox.durable.rows import KeptRows
from proof.simulation.seams.replacing import list_globals

NAMES = ("MAX_BATCH_ROWS", "MAX_KEPT_PER_CALL", "ROWS_PER_QUERY")


class PageSizes:
    """The constants that hold a page size, and the default arguments that have copied one."""

    def __init__(self) -> None:
        self._constants = [entry for entry in list_globals() if entry.name in NAMES]
        assert {entry.name for entry in self._constants} == set(NAMES)
        self._usual_size = queries.MAX_BATCH_ROWS
        self._methods = [
            method
            for _name, method in inspect.getmembers(KeptRows, inspect.isfunction)
            if method.__defaults__ == (self._usual_size,)
        ]

    def set(self, size: int) -> None:
        """Use a page size, or with 0 the product's own."""
        for entry in self._constants:
            entry.namespace[entry.name] = size or entry.value
        for method in self._methods:
            method.__defaults__ = (size or self._usual_size,)
