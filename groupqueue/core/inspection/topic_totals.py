"""Sum the handler statistics of every topic and task over a period."""

from __future__ import annotations

from collections import Counter, defaultdict

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import pairs_to_dict
from groupqueue.core.calls.inspection import MAX_MINUTES_PER_CALL
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.topic_statistics import TopicStats, decode_stats


def read_topic_totals(prefix: str, minutes: int) -> Flow[dict[str, TopicStats]]:
    """Return the statistics of the last minutes by name. Workers report them to shard 0."""
    # Items such as "handled=3" repeat, so counting them first saves most of the decoding.
    items_by_name: defaultdict[str, Counter[bytes]] = defaultdict(Counter)
    last_minute = 0  # The current minute.
    for remaining in range(minutes, 0, -MAX_MINUTES_PER_CALL):
        count = min(remaining, MAX_MINUTES_PER_CALL)
        _now_ms, _backlog, rows, *_ = yield calls.inspection.trend(prefix, count, last_minute, list)
        for minute, _counters, topics in reversed(rows):
            last_minute = minute - 1
            for label, encoded in pairs_to_dict(topics).items():
                _topic, name = split_label(label)
                items_by_name[name].update(encoded.split())
    return {name: _sum_items(items) for name, items in items_by_name.items()}


def _sum_items(items: Counter[bytes]) -> TopicStats:
    totals = TopicStats()
    for item, repeats in items.items():
        for name, count in decode_stats(decode_text(item)).items():
            totals[name] += count * repeats
    return totals
