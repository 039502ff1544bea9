"""What has been handled, as numbers that can be added up: how much, and how long it took.

Lengths of time are counted by steps of a tenth of a decade, from 1 µs on. So a percentile is right
to about an eighth, whatever the lengths are, and the figures of a minute stay short.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import repeat

TopicStats = Counter[int | str]
"""Of one topic: how many messages were "handled", how many attempts have "failed", and how many of
both took how long, by steps."""

_STEPS_PER_DECADE = 10
_LIMITS = tuple(10 ** (step / _STEPS_PER_DECADE) / 1e6 for step in range(101))
# More of them would cost time and tell the same.
_MOST_LOOKED_AT = 1000
# For histograms: 1 ms, 2 ms, 5 ms … 1000 s, each with the step that ends there.
_BUCKETS = [
    (f"{digit * 10.0**decade:g}", 10 * (decade + 6) + step)
    for decade in range(-3, 4)
    for digit, step in ((1, 0), (2, 3), (5, 7))
][:-2]
_FIGURE = re.compile(r"([a-z]+|\d{1,3})=(\d{1,15})")


def bin_durations(seconds: Sequence[float]) -> TopicStats:
    """Count lengths of time by steps; of very many, each for several."""
    each = 1 + len(seconds) // _MOST_LOOKED_AT
    steps = Counter(map(bisect_right, repeat(_LIMITS), seconds[::each]))
    return TopicStats({step: count * each for step, count in steps.items()})


def percentile(figures: TopicStats, share: float) -> float:
    """Return how many seconds that share took at most, about; 0 if nothing took any time."""
    steps = sorted(name for name in figures if isinstance(name, int))
    left = share * sum(figures[step] for step in steps)
    for step in steps:
        left -= figures[step]
        if left <= 0:
            return _middle(step)
    return 0.0


def cumulative_buckets(figures: TopicStats) -> list[tuple[str, float]]:
    """Return how many took at most how many seconds, as the histograms of Prometheus have it."""
    steps = {name: count for name, count in figures.items() if isinstance(name, int)}
    upto = [
        (limit, float(sum(count for step, count in steps.items() if step <= last)))
        for limit, last in _BUCKETS
    ]
    return [*upto, ("+Inf", float(sum(steps.values())))]


def total_seconds(figures: TopicStats) -> float:
    """Return how long all of it took together, about."""
    return sum(count * _middle(name) for name, count in figures.items() if isinstance(name, int))


def _middle(step: int) -> float:
    return float(10 ** ((step - 0.5) / _STEPS_PER_DECADE) / 1e6)


def encode_stats(figures: TopicStats) -> str:
    """Write figures as the scripts add them up."""
    return " ".join(f"{name}={count}" for name, count in figures.items())


def decode_stats(text: str) -> TopicStats:
    """Read what `encode_stats` wrote; anything else counts for nothing."""
    found = TopicStats()
    for name, count in _FIGURE.findall(text):
        found[int(name) if name.isdecimal() else name] += int(count)
    return found
