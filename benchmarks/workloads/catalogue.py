"""The workloads to measure, with their baselines and goals."""

from __future__ import annotations

import random
from typing import NamedTuple

WAIT_SECONDS = 0.1
BATCH_SIZE = 500
BUSY_BATCH_SIZE = 20
SEED = 1


class Workload(NamedTuple):
    """A backlog and the configuration of the worker process that handles it."""

    name: str
    title: str
    """The label in the table of results."""
    topic: str = "sync"
    groups: int = 1000
    depth: int = 25
    """Messages per group, on average if the groups are skewed."""
    skew: float = 0.0
    """The exponent of the Zipf distribution of messages over groups, or 0 for equal groups."""
    concurrency: int = 1
    batch: int | None = None
    """The worker's --batch option."""
    seconds: float = 1.0
    """The maximum duration of the measurement."""
    is_drained: bool = False
    """Whether to measure from the first message to the last, instead of for `seconds`."""
    baseline: str | None = "sync"
    """The name of the workload to compare with."""
    min_ratio: float | None = None
    """The minimum acceptable throughput, as a fraction of the baseline's throughput."""
    wait_seconds: float = 0.0
    """How long the handler waits. The baseline's rate is adjusted for it, see `add_wait()`."""
    max_threads: int | None = None
    has_batch_handlers: bool = False
    """Whether the project declares batch handlers for other topics."""
    is_batch_handler_busy: bool = False
    stores_results: bool = True
    has_history: bool = False
    tracing: str | None = None
    latency_seconds: float = 0.0
    """The delay to add to each round trip to Redis."""
    has_persistent_connections: bool = True
    """Whether database connections are reused. If false, CONN_MAX_AGE is set to 0."""
    conn_max_age: float | None = None
    """The worker's --conn-max-age option."""
    is_counted: bool = False
    """Whether to count the worker's costs instead of timing it."""

    @property
    def uses_database(self) -> bool:
        return self.topic.startswith("insert")

    def get_groups(self) -> list[str]:
        """Return the group of each message, in publishing order. The result is always the same."""
        names = [f"group-{number:07d}" for number in range(self.groups)]
        if not self.skew:
            return names * self.depth
        weights = [rank**-self.skew for rank in range(1, self.groups + 1)]
        generator = random.Random(SEED)  # noqa: S311
        return generator.choices(names, weights, k=self.groups * self.depth)

    def add_wait(self, baseline_rate: float) -> float:
        """Return the baseline's rate with each message's share of the waiting time added.

        Waiting takes the same time on any machine, but the worker's overhead doesn't, so neither
        the baseline's rate nor `concurrency / wait_seconds` is a fair comparison by itself. This
        is the rate that a worker would reach if waiting and overhead never overlapped.
        """
        return 1 / (1 / baseline_rate + self.wait_seconds / self.concurrency)


def _deep(name: str, title: str) -> Workload:
    return Workload(name, title, groups=30, depth=800, baseline="deep")


def _drained(name: str, title: str) -> Workload:
    return Workload(name, title, depth=10, concurrency=4, is_drained=True)


def _skewed(name: str, title: str) -> Workload:
    return _drained(name, title)._replace(skew=1.1, baseline="uniform")


def _insert(name: str, title: str, topic: str = "insert", groups: int = 3000) -> Workload:
    return Workload(name, title, topic, groups, depth=1, concurrency=4, baseline="insert")


WORKLOADS = (
    Workload("sync", "Sync handler", baseline=None),
    Workload("async", "Async handler, concurrency 16", "async", concurrency=16, min_ratio=0.6),
    Workload(
        "async_waiting",
        "Async handler that waits 100 ms, concurrency 1,000",
        "async.waiting",
        groups=5000,
        depth=6,
        concurrency=1000,
        seconds=2.0,
        baseline="async",
        min_ratio=1,
        wait_seconds=WAIT_SECONDS,
        max_threads=49,
    ),
    Workload("task", "Task", "task", depth=8, min_ratio=0.4),
    Workload(
        "task_no_results",
        "Task, `RESULT_RETENTION = 0`",
        "task",
        depth=12,
        min_ratio=0.3,
        stores_results=False,
    ),
    Workload("history", "`HISTORY` enabled", min_ratio=0.85, has_history=True),
    Workload("sentry", "Sentry, errors only", depth=12, min_ratio=0.5, tracing="sentry"),
    Workload("sentry_traces", "Sentry, every message traced", depth=8, tracing="sentry_traces"),
    Workload("opentelemetry", "OpenTelemetry", depth=12, tracing="opentelemetry"),
    Workload("latency", "1 ms of added latency to Redis", depth=15, latency_seconds=0.001),
    Workload("one_group", "One busy group", groups=1, depth=4000),
    _drained("uniform", "Uniform groups, concurrency 4"),
    _skewed("skewed", "Skewed groups, concurrency 4"),
    _skewed("skewed_batch", "Skewed groups, concurrency 4, `--batch 100`")._replace(batch=100),
    _deep("deep", "30 deep groups")._replace(baseline="sync"),
    _deep("deep_unused_batch", "30 deep groups, unused batch handler")._replace(
        has_batch_handlers=True, min_ratio=0.9
    ),
    _deep("deep_busy_batch", "30 deep groups, busy batch handler")._replace(
        has_batch_handlers=True, is_batch_handler_busy=True
    ),
    _insert("insert", "One insert per message")._replace(baseline=None),
    _insert("insert_across", "`across_groups=True`", "insert.across", 15_000)._replace(min_ratio=6),
    _insert("insert_minimal_inbox", "Minimal hand-written inbox", "insert.minimal_inbox"),
    _insert("insert_once", "`once=True`", "insert.once")._replace(
        baseline="insert_minimal_inbox", min_ratio=0.6
    ),
    _insert(
        "insert_once_across", "`once=True`, `across_groups=True`", "insert.once.across", 15_000
    )._replace(min_ratio=4),
    _insert("insert_reconnecting", "`CONN_MAX_AGE = 0`")._replace(has_persistent_connections=False),
    _insert("insert_conn_max_age", "`CONN_MAX_AGE = 0`, `--conn-max-age 600`")._replace(
        has_persistent_connections=False, conn_max_age=600, min_ratio=0.9
    ),
)
