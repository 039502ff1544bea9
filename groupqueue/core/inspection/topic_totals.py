"""Sum the handler statistics of every topic and task over a period."""

from __future__ import annotations

from collections import Counter, defaultdict

from groupqueue.core.calls import Flow
from groupqueue.core.calls.common import pairs_to_dict
from groupqueue.core.display_names import split_label
from groupqueue.core.inspection.snapshot import decode_text
from groupqueue.core.inspection.trends import read_rows
from groupqueue.core.topic_statistics import TopicStats, decode_stats


def read_topic_totals(prefix: str, minutes: int) -> Flow[dict[str, TopicStats]]:
    """Return the statistics of the last minutes by name. Workers report them to shard 0."""
    # Items such as "handled=3" repeat, so counting them first saves most of the decoding.
    items_by_name: defaultdict[str, Counter[bytes]] = defaultdict(Counter)
    reply = yield from read_rows(prefix, minutes)
    for _minute, _counters, topics in reply.rows:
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
