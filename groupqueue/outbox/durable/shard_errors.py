"""Keep an error on one shard from stopping the relay's work on the others."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from groupqueue.exceptions import GroupQueueError, ServerUnavailable


class ShardErrors:
    """The shards that have failed during one pass over a queue."""

    def __init__(self) -> None:
        self._errors: dict[int, GroupQueueError] = {}

    def __contains__(self, shard: int) -> bool:
        return shard in self._errors

    def __bool__(self) -> bool:
        return bool(self._errors)

    @contextlib.contextmanager
    def catch(self, shard: int) -> Iterator[None]:
        """Record the error of a block that calls a shard, instead of raising it."""
        try:
            yield
        except GroupQueueError as error:
            self._errors[shard] = error

    def raise_first(self) -> None:
        """Raise an error for the relay to log. Workers already report unavailable shards."""
        for error in self._errors.values():
            if not isinstance(error, ServerUnavailable):
                raise error
