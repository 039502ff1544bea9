"""Measure how the cost of claims and publishes scales with the number and depth of groups."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import NamedTuple

from benchmarks.metrics import (
    BODY,
    VISIBILITY_SECONDS,
    Bench,
    Benchmark,
    Reading,
    drain,
    fetch_call,
    fill,
    publish_call,
)
from benchmarks.report import Comparison
from groupqueue.core.calls import Settlement
from groupqueue.core.keys import shard_prefix
from groupqueue.transport.redis import RedisTransport

# Datasets are measured in short, interleaved slices, so that machine load affects them equally.
SLICES = 10
CALLS = 2_000
# Use a separate database, because the default one is flushed before each benchmark.
DATASET_DATABASE = 1


class Dataset(NamedTuple):
    """A shard's contents: many groups with one message each, or one group with many messages."""

    groups: int
    messages: int

    @property
    def size(self) -> int:
        """The number of groups or the number of messages, whichever is larger."""
        return max(self)

    @property
    def name(self) -> str:
        """The label used in the report."""
        return f"{self.size}_{'messages' if self.messages > self.groups else 'groups'}"


class Step(NamedTuple):
    """An operation to benchmark. Each call returns the settlements to pass to the next call."""

    name: str
    call: Callable[[RedisTransport, Dataset, list[Settlement]], list[Settlement]]


def by_groups(counts: Sequence[int]) -> list[Dataset]:
    """Return a dataset for each value in `counts`, with that many one-message groups."""
    return [Dataset(groups=count, messages=count) for count in counts]


def by_depth(counts: Sequence[int]) -> list[Dataset]:
    """Return one dataset per value in `counts`, each a single group with that many messages."""
    return [Dataset(groups=1, messages=count) for count in counts]


def get_benchmarks(dimension: str, datasets: Sequence[Dataset]) -> list[Benchmark]:
    """Return claim and publish benchmarks that compare the datasets."""
    return [
        Benchmark(
            f"claim_by_{dimension}", partial(_measure, CLAIM, datasets), partial(fetch_call, 1)
        ),
        Benchmark(
            f"publish_by_{dimension}",
            partial(_measure, PUBLISH, datasets),
            partial(publish_call, 1),
        ),
    ]


def comparisons(datasets: Sequence[Dataset]) -> list[Comparison]:
    """Compare the cost of a call in each larger dataset with its cost in the smallest one."""
    smallest, *others = sorted(datasets)
    return [
        Comparison(
            f"{step.name}_cost_at_{larger.name}_to_{smallest.size}",
            f"{step.name}_at_{smallest.name}",
            f"{step.name}_at_{larger.name}",
        )
        for step, larger in product((CLAIM, PUBLISH), others)
    ]


def _claim(
    transport: RedisTransport, dataset: Dataset, settlements: list[Settlement]
) -> list[Settlement]:
    """Release the previously claimed group and claim another, so that no message is consumed."""
    del dataset
    result = transport.fetch("benchmark", settlements, 1, visibility=VISIBILITY_SECONDS)
    return [Settlement.release(lease) for lease in result.leases]


def _publish(
    transport: RedisTransport, dataset: Dataset, settlements: list[Settlement]
) -> list[Settlement]:
    transport.publish(f"group-{random.randrange(dataset.groups):07d}", BODY)  # noqa: S311
    return settlements


CLAIM = Step("claim", _claim)
PUBLISH = Step("publish", _publish)


def _measure(step: Step, datasets: Sequence[Dataset], bench: Bench) -> Sequence[Reading]:
    for dataset in datasets:
        if dataset.name not in bench.datasets:
            bench.datasets[dataset.name] = _create_shard(bench, dataset)
    seconds = dict.fromkeys(datasets, 0.0)
    calls_per_slice = bench.scaled(CALLS // SLICES)
    for _ in range(SLICES):
        for dataset in datasets:
            seconds[dataset] += _time_slice(
                bench.datasets[dataset.name], dataset, step, calls_per_slice
            )
    calls = calls_per_slice * SLICES
    return [
        Reading(f"{step.name}_at_{dataset.name}", calls / seconds[dataset], "calls/s")
        for dataset in datasets
    ]


def _time_slice(transport: RedisTransport, dataset: Dataset, step: Step, calls: int) -> float:
    settlements: list[Settlement] = []
    started = time.perf_counter()
    for _ in range(calls):
        settlements = step.call(transport, dataset, settlements)
    seconds = time.perf_counter() - started
    if settlements:
        transport.fetch("benchmark", settlements, 0, visibility=VISIBILITY_SECONDS)
    if step is PUBLISH and dataset.groups == 1:  # Restore the group's depth.
        drain(transport, calls, batch=100)
    return seconds


def _create_shard(bench: Bench, dataset: Dataset) -> RedisTransport:
    """Create a shard filled with the dataset."""
    client = bench.server.client(DATASET_DATABASE)
    transport = RedisTransport(client, shard_prefix(f"crowd-{dataset.name}"))
    fill(transport, dataset.messages, groups=dataset.groups)
    return transport
