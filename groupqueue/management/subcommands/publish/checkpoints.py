"""How are the messages of a file known again, when it is repeated or its refused lines are mended?

Their dedup keys begin with a digest of the file. A run that leaves lines out names its messages by
content, as mending may move lines, and leaves a note under its first payload. A later file that
has all of its messages, and no more lines, goes on with that run.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, NamedTuple, TypeVar

from groupqueue.core.messages import Outgoing
from groupqueue.management.subcommands.publish.readers import InputRecord
from groupqueue.transport import dedup

T = TypeVar("T")

KEYS_AT_ONCE = 1000


class Run(NamedTuple):
    """A file that is being published."""

    queue: str
    way: str
    """The options that make the same file another run."""
    name: str
    by_content: bool
    records: Callable[[], Iterator[InputRecord]]
    """Reads those that are not refused."""
    message: Callable[[Any, str], Outgoing]
    """Makes a message of a payload and a dedup key."""

    def messages(self) -> Iterator[tuple[int, Outgoing]]:
        """Yield each message with the number of its line."""
        seen: Counter[str] = Counter()
        for record in self.records():
            key = str(record.line)
            if self.by_content:
                digest = self._digest(record)
                seen[digest] += 1
                key = f"{digest}:{seen[digest]}"
            yield record.line, self.message(record.payload, f"{self.name}:{key}")

    def count_published(self) -> int:
        """Return how many of its messages the queue would leave out."""
        chunks = chunked((message for _, message in self.messages()), KEYS_AT_ONCE)
        return sum(dedup.count_duplicates(self.queue, chunk) for chunk in chunks)

    def await_mending(self, *, messages: int, lines: int, seconds: float) -> None:
        """Leave the note by which `mended` finds this run."""
        text = f"{self.name} {messages} {lines}"
        dedup.save_checkpoint(self.queue, next(self._names_of_notes()), text, seconds=seconds)

    def mended(self, *, lines: int) -> Run | None:
        """Return the earlier run whose file this is, with refused lines changed or taken out."""
        tried = set()
        for names in chunked(self._names_of_notes(), KEYS_AT_ONCE):
            for note in dedup.get_checkpoints(self.queue, names):
                name, messages, most_lines = note.split()
                earlier = self._replace(name=name, by_content=True)
                may_be = note not in tried and int(messages) <= lines <= int(most_lines)
                if may_be and earlier.count_published() >= int(messages):
                    return earlier
                tried.add(note)
        return None

    def _names_of_notes(self) -> Iterator[str]:
        return (f"file:{self._digest(record)}" for record in self.records())

    def _digest(self, record: InputRecord) -> str:
        written = json.dumps([self.way, record.payload], sort_keys=True)
        return hashlib.sha256(written.encode()).hexdigest()[:20]


def name_of_run(file: BinaryIO, way: str) -> str:
    """Return what is the same when the same file is published again in the same way."""
    file.seek(0)
    digest = hashlib.sha256()
    while piece := file.read(2**20):
        digest.update(piece)
    digest.update(way.encode())
    return digest.hexdigest()[:20]


def chunked(items: Iterator[T], size: int) -> Iterator[list[T]]:
    """Yield lists of up to so many items."""
    while chunk := list(itertools.islice(items, size)):
        yield chunk
