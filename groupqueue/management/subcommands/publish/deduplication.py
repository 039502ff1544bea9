"""Avoid duplicates when a file is published again, with or without corrections.

Each message's dedup key normally consists of a digest of the file and a line number. If invalid
lines are skipped, a digest of the message replaces the line number, because correcting the file can
move its lines.

In that case, a bookmark is also saved under the file's first payload, so that the corrected file
can be recognised later. A file counts as a corrected version if it contains every message that was
published from the original, and has no more lines than the original.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, NamedTuple, TypeVar

from groupqueue.core.messages import Outgoing
from groupqueue.management.subcommands.publish.readers import InputRecord
from groupqueue.management.subcommands.publish.scratch import ScratchTable
from groupqueue.transport import file_publish_state

T = TypeVar("T")

KEYS_PER_CALL = 1000


class Run(NamedTuple):
    """The messages to publish from one file, and the values that determine their dedup keys."""

    queue: str
    scope: str
    """The topic, group and run name. Changing any of them starts a new run for the same file."""
    name: str
    by_content: bool
    records: Callable[[], Iterator[InputRecord]]
    """Returns an iterator over the valid records."""
    build_message: Callable[[Any, str], Outgoing]
    """Builds a message from a payload and a dedup key."""

    def messages(self) -> Iterator[tuple[int, Outgoing]]:
        """Yield (line number, message) pairs."""
        seen = ScratchTable()
        for record in self.records():
            key = str(record.line)
            if self.by_content:
                digest = self._digest(record)
                seen[digest] = occurrence = (seen.get(digest) or 0) + 1
                key = f"{digest}:{occurrence}"
            yield record.line, self.build_message(record.payload, f"{self.name}:{key}")

    def count_published(self) -> int:
        """Return the number of messages that would be skipped as duplicates."""
        chunks = chunked((message for _, message in self.messages()), KEYS_PER_CALL)
        return sum(file_publish_state.count_duplicates(self.queue, chunk) for chunk in chunks)

    def save_bookmark(self, *, messages: int, lines: int, seconds: float) -> None:
        """Save a bookmark so that `find_original()` can find this run."""
        text = f"{self.name} {messages} {lines}"
        file_publish_state.save_bookmark(
            self.queue, next(self._bookmark_names()), text, seconds=seconds
        )

    def find_original(self, *, lines: int) -> Run | None:
        """Return the run that published an earlier, uncorrected version of this file, if any."""
        tried = set()
        for names in chunked(self._bookmark_names(), KEYS_PER_CALL):
            for bookmark in file_publish_state.get_bookmarks(self.queue, names):
                name, messages, max_lines = bookmark.split()
                earlier = self._replace(name=name, by_content=True)
                is_candidate = bookmark not in tried and int(messages) <= lines <= int(max_lines)
                if is_candidate and earlier.count_published() >= int(messages):
                    return earlier
                tried.add(bookmark)
        return None

    def _bookmark_names(self) -> Iterator[str]:
        return (f"file:{self._digest(record)}" for record in self.records())

    def _digest(self, record: InputRecord) -> str:
        serialized = json.dumps([self.scope, record.payload], sort_keys=True)
        return hashlib.sha256(serialized.encode()).hexdigest()[:20]


def get_run_name(file: BinaryIO, scope: str) -> str:
    """Return a digest that identifies a file's content and scope."""
    file.seek(0)
    digest = hashlib.sha256()
    while chunk := file.read(2**20):
        digest.update(chunk)
    digest.update(scope.encode())
    return digest.hexdigest()[:20]


def chunked(items: Iterator[T], size: int) -> Iterator[list[T]]:
    """Yield lists of up to `size` items."""
    while chunk := list(itertools.islice(items, size)):
        yield chunk
