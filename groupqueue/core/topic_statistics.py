"""Per-topic counters and duration histograms that can be summed across workers.

Durations use logarithmic bins, ten per decade, starting at 1 µs. This keeps each minute's data
small and percentiles accurate to about 12% at any scale.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import repeat

TopicStats = Counter[int | str]
"""One topic's "handled", "failed" and "declined" counts, plus a count for each duration bin."""

_BINS_PER_DECADE = 10
_BIN_EDGES = tuple(10 ** (index / _BINS_PER_DECADE) / 1e6 for index in range(101))
# A larger sample would take longer without improving accuracy.
_MAX_SAMPLES = 1000
# Prometheus bucket bounds (1 ms, 2 ms, 5 ms … 1000 s), each with the bin that ends there.
_BUCKETS = [
    (f"{digit * 10.0**decade:g}", 10 * (decade + 6) + index)
    for decade in range(-3, 4)
    for digit, index in ((1, 0), (2, 3), (5, 7))
][:-2]
_STAT_PATTERN = re.compile(r"([a-z]+|\d{1,3})=(\d{1,15})")


def bin_durations(seconds: Sequence[float]) -> TopicStats:
    """Count the durations in each histogram bin. For large inputs, estimate from a sample."""
    stride = 1 + len(seconds) // _MAX_SAMPLES
    bins = Counter(map(bisect_right, repeat(_BIN_EDGES), seconds[::stride]))
    return TopicStats({index: count * stride for index, count in bins.items()})


def percentile(stats: TopicStats, quantile: float) -> float:
    """Estimate the duration in seconds at a quantile from 0 to 1. Return 0 if there is no data."""
    bins = sorted(name for name in stats if isinstance(name, int))
    remaining = quantile * sum(stats[index] for index in bins)
    for index in bins:
        remaining -= stats[index]
        if remaining <= 0:
            return _bin_midpoint(index)
    return 0.0


def cumulative_buckets(stats: TopicStats) -> list[tuple[str, float]]:
    """Return the (upper bound, cumulative count) pairs of a Prometheus histogram."""
    bins = {name: count for name, count in stats.items() if isinstance(name, int)}
    buckets = [
        (limit, float(sum(count for index, count in bins.items() if index <= last)))
        for limit, last in _BUCKETS
    ]
    return [*buckets, ("+Inf", float(sum(bins.values())))]


def total_seconds(stats: TopicStats) -> float:
    """Estimate the sum of all durations."""
    return sum(
        count * _bin_midpoint(name) for name, count in stats.items() if isinstance(name, int)
    )


def _bin_midpoint(index: int) -> float:
    return float(10 ** ((index - 0.5) / _BINS_PER_DECADE) / 1e6)


def encode_stats(stats: TopicStats) -> str:
    """Encode statistics for the `report_metrics` script."""
    return " ".join(f"{name}={count}" for name, count in stats.items())


def decode_stats(text: str) -> TopicStats:
    """Decode the output of `encode_stats()`, ignoring malformed entries."""
    totals: dict[str, int] = {}  # Faster than a Counter, which matters for a day of statistics.
    for name, count in _STAT_PATTERN.findall(text):
        totals[name] = totals.get(name, 0) + int(count)
    return TopicStats({int(name) if name.isdecimal() else name: n for name, n in totals.items()})
