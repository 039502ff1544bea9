"""Export dead letters as JSON Lines, holding one page per shard in memory."""

from __future__ import annotations

import heapq
import itertools
import json
from collections.abc import Iterator
from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.core import json_output
from groupqueue.core.inspection.dead_letter_ids import entry_sort_key, with_shard
from groupqueue.core.inspection.dead_letter_reader import DeadLetterReader
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue
from groupqueue.reports.payload_visibility import get_visible_data


def export_dead_letters(
    queue: Queue, selection: DeadLetterFilter, *, with_payloads: bool, limit: int | None = None
) -> Iterator[str]:
    """Yield an ASCII line for each matching dead letter, newest first.

    If the export fails after its first line, a final line with the key "export_failed" is yielded
    before the error is raised, so that a partial file can't pass for a complete one.
    """
    is_redacted = not with_payloads or conf.get_config(queue.name).show_payloads is not True
    exported, failed_topics = 0, set[str]()
    try:
        for dead_letter in itertools.islice(_read_all(queue, selection), limit):
            record = json_output.dead_letter_to_dict(dead_letter) | {"is_redacted": is_redacted}
            if with_payloads:
                record["message"] |= get_visible_data(
                    queue.name, dead_letter.message, failed_topics
                )
            yield json.dumps(record) + "\n"
            exported += 1
    except Exception as error:
        if exported:
            # The text of an unexpected error, such as a codec's, may quote a payload.
            cause = str(error) if isinstance(error, GroupQueueError) else type(error).__name__
            yield json.dumps({"export_failed": cause, "exported": exported}) + "\n"
        raise


def _read_all(queue: Queue, selection: DeadLetterFilter) -> Iterator[DeadLetter]:
    queue.newest_entries()  # Refreshes the layout, and fails early if a shard is unavailable.
    layout = queue.shards.layout
    shards = (_read_shard(queue, shard, selection) for shard in range(layout.in_use))
    yield from heapq.merge(*shards, key=lambda letter: entry_sort_key(letter.entry), reverse=True)
    if layout.is_changing or queue.shards.layout != layout:
        raise GroupQueueError(
            _("The export may be incomplete, because resharding moves dead letters. Try it again.")
        )


def _read_shard(queue: Queue, shard: int, selection: DeadLetterFilter) -> Iterator[DeadLetter]:
    shards, codec = queue.shards, conf.get_config(queue.name).codec
    reader = DeadLetterReader(
        shards.prefix(shard), codec, selection.in_shard(shard), newest_first=True
    )
    while reader.has_more:
        for letter in queue.run(shards.at(shard, lambda _prefix: reader.next_page())):
            yield replace(letter, entry=with_shard(letter.entry, shard, shards.layout.in_use))
