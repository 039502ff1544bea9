"""The everyday workloads. Each returns a figure in seconds, and less is better."""

from __future__ import annotations

import io
import math
import random
import statistics
import time
from collections.abc import Callable, Sequence
from itertools import groupby, pairwise
from types import ModuleType
from typing import Any

from django.core.management import call_command

from groupqueue import get_queue
from groupqueue.tasks import enqueue_many
from support.servers import wait_until

LIMIT_SECONDS = 90
"""A workload that takes longer has the figure infinity."""
ALWAYS = 99
URGENT, LOWEST = 100, -100


class Site:
    """Enqueues calls for a worker with `slots` threads or async calls, and waits for them."""

    def __init__(self, tasks: ModuleType, slots: int, *, is_async: bool) -> None:
        self.tasks = tasks
        self.slots = slots
        self._is_async = is_async
        self._counts: dict[str, int] = {}

    def enqueue(
        self,
        kind: str,
        count: int,
        seconds: float,
        *,
        group: str = "",
        priority: int = 0,
        task: str = "run",
        **behavior: Any,
    ) -> None:
        """Enqueue calls, by default in a group each. `behavior` has more fields of `Call`."""
        name = ("a" if self._is_async else "") + task
        call = self.tasks.Call(kind, seconds, **behavior)
        first = self._counts.get(kind, 0)
        self._counts[kind] = first + count
        calls = [
            (group or f"{kind}-{number}", number, time.monotonic(), list(call))
            for number in range(first, first + count)
        ]
        enqueue_many(getattr(self.tasks, name).using(priority=priority), calls)

    def start_import(self) -> None:
        """Fill the worker with calls of the lowest priority, for longer than any workload."""
        self.enqueue("import", 6 * LIMIT_SECONDS * self.slots, 0.3, priority=LOWEST)
        wait_until(lambda: self.tasks.read_attempts("import"), "the import")

    def start_hang(self, orders: int, timeout_seconds: float, **behavior: Any) -> None:
        """Enqueue orders whose service hangs, and wait until each has failed."""
        self.enqueue(
            "hang", orders, 0, failures=ALWAYS, failure_seconds=timeout_seconds, **behavior
        )
        wait_until(
            lambda: len({attempt.number for attempt in self.tasks.read_attempts("hang")}) == orders,
            "the first failures",
            seconds=10 * LIMIT_SECONDS,
        )

    def wait_for(self, kind: str) -> list[Any]:
        """Return the attempts that have succeeded, once all calls have or the time is up."""

        def read_successes() -> list[Any]:
            return [attempt for attempt in self.tasks.read_attempts(kind) if attempt.has_succeeded]

        deadline = time.monotonic() + LIMIT_SECONDS
        while len(read_successes()) < self._counts[kind] and time.monotonic() < deadline:
            time.sleep(0.2)
        return read_successes()

    def measure(self, kind: str, quantile: float = 1.0) -> float:
        """Return a quantile of the times from enqueuing to success."""
        times = [attempt.ended_at - attempt.enqueued_at for attempt in self.wait_for(kind)]
        return _get_quantile(times + [math.inf] * (self._counts[kind] - len(times)), quantile)


def send_codes(site: Site) -> float:
    site.enqueue("code", 10, 0.3, failures=2, failure_seconds=0.3, priority=URGENT, task="expiring")
    return site.measure("code")


def poll_payments(site: Site) -> float:
    site.enqueue("payment", 10, 0.3, failures=5, failure_seconds=0.3, delay=2)
    return site.measure("payment")


def poll_fifty_times(site: Site) -> float:
    site.enqueue("job", site.slots, 0.2, failures=50, failure_seconds=0.2, delay=0.5)
    return site.measure("job")


def measure_lateness(site: Site) -> float:
    delay = 3
    site.enqueue("job", 50 * site.slots // 4, 0.2, failures=4, failure_seconds=0.2, delay=delay)
    site.wait_for("job")
    attempts = sorted(site.tasks.read_attempts("job"), key=lambda attempt: attempt.number)
    lateness = [
        later.started_at - earlier.ended_at - delay
        for _, own in groupby(attempts, key=lambda attempt: attempt.number)
        for earlier, later in pairwise(own)
    ]
    return statistics.median(lateness or [math.inf])


def place_flaky_orders(site: Site, per_slot: int = 25, seconds: float = 0.3) -> float:
    generator = random.Random(1)  # noqa: S311
    for _ in range(per_slot * site.slots):
        failures = 0
        while generator.random() < 0.3 and failures < 3:  # The backoff would dominate after more.
            failures += 1
        site.enqueue("order", 1, seconds, failures=failures, failure_seconds=seconds)
    return site.measure("order")


def place_slow_flaky_orders(site: Site) -> float:
    return place_flaky_orders(site, per_slot=8, seconds=3)


def deliver_beside_dead_endpoint(site: Site) -> float:
    site.start_hang(1, 1)
    for number in range(20):
        site.enqueue("event", 1, 0.2, group="healthy", failures=number == 5, failure_seconds=0.2)
        time.sleep(0.7)
    return site.measure("event", 0.5)


def charge_beside_exports(site: Site) -> float:
    exports = max(1, site.slots // 2)
    site.enqueue("export", exports, 15, failures=1, failure_seconds=1, delay=0)
    wait_until(lambda: len(site.tasks.read_attempts("export")) == exports, "the first failures")
    time.sleep(1)
    site.enqueue("charge", 1, 0.2, failures=1, failure_seconds=0.2, delay=0.1)
    return site.measure("charge")


def send_codes_beside_exports(site: Site) -> float:
    # The exports take half of the slots until the codes have expired, so a single thread has none.
    exports = site.slots // 4
    site.enqueue("export", exports, 60)
    site.enqueue("export", exports, 60, failures=1, failure_seconds=3, delay=0)
    wait_until(lambda: len(site.tasks.read_attempts("export")) == exports, "the first failures")
    time.sleep(1)
    site.enqueue("code", 2 * site.slots, 0.2, failures=1, failure_seconds=2, task="expiring")
    return site.measure("code")


def retry_under_rate(site: Site) -> float:
    delay = 1
    get_queue().set_rate("2/s", site.tasks.LIMITED_GROUP)
    site.enqueue("flaky", 5, 0.3, failures=1, failure_seconds=0.3, delay=delay, task="limited")
    site.enqueue("backlog", 115, 0.3, task="limited")
    retried_at = {attempt.number: attempt.started_at for attempt in site.wait_for("flaky")}
    return max(
        retried_at.get(attempt.number, math.inf) - attempt.ended_at - delay
        for attempt in site.tasks.read_attempts("flaky")
        if not attempt.has_succeeded
    )


def fail_once_beside_hang(site: Site) -> float:
    site.start_hang(4 * site.slots, 4)
    for _ in range(10):
        site.enqueue("charge", 1, 0.2, failures=1, failure_seconds=0.2, delay=0.1)
        time.sleep(1.3)
    return site.measure("charge", 0.9)


def reshard_waiting_retries(site: Site) -> float:
    site.start_hang(6 * site.slots, 1, delay=0)
    call_command("group_queues", "reshard", "--to=2", "--allow-previous", stdout=io.StringIO())
    site.tasks.RECOVERED.touch()
    recovered_at = time.monotonic()
    successes = site.wait_for("hang")
    return successes[-1].ended_at - recovered_at if len(successes) == 6 * site.slots else math.inf


def send_mails_beside_hang(site: Site) -> float:
    site.start_hang(24, 1)
    generator = random.Random(0)  # noqa: S311
    for _ in range(20):
        time.sleep(generator.uniform(0.5, 1.5))  # Not in step with the timeouts.
        site.enqueue("mail", 1, 0)
    return site.measure("mail", 0.9)


def send_mails_beside_flaky_service(site: Site) -> float:
    # The first attempts take about 60% of the slots, so unlimited retries overload the worker.
    calls_per_second = 1.3 * site.slots / 4
    generator = random.Random(0)  # noqa: S311
    started_at = time.monotonic()
    for number in range(round(140 * calls_per_second)):
        time.sleep(max(0, started_at + number / calls_per_second - time.monotonic()))
        failures = 0
        while generator.random() < 0.6:
            failures += 1
        task = generator.choice(site.tasks.DISTINCT_TASKS)
        site.enqueue("order", 1, 0.2, failures=failures, failure_seconds=3, task=task)
        time.sleep(generator.random() / calls_per_second)  # Not in step with the timeouts.
        site.enqueue("mail", 1, 0)
    return site.measure("mail", 0.9)


def send_mailing_beside_hang(site: Site) -> float:
    site.start_hang(24, 1)
    return send_mailing(site)


def send_mailing(site: Site) -> float:
    site.enqueue("mail", 50 * site.slots, 0.2)
    return site.measure("mail")


def _get_quantile(values: Sequence[float], quantile: float) -> float:
    return sorted(values)[math.ceil(quantile * len(values)) - 1]


WORKLOADS: dict[str, Callable[[Site], float]] = {
    # The longest row comes first, so that the others run beside it.
    "A mail beside ten flaky tasks (p90)": send_mails_beside_flaky_service,
    "Urgent codes that expire fail twice": send_codes,
    "Payments are polled five times": poll_payments,
    "Jobs are polled fifty times": poll_fifty_times,
    "Lateness of polls (median)": measure_lateness,
    "30% of calls of 0.3 s fail": place_flaky_orders,
    "30% of calls of 3 s fail": place_slow_flaky_orders,
    "Events beside a dead endpoint (median)": deliver_beside_dead_endpoint,
    "A charge's retry beside retried exports": charge_beside_exports,
    "Codes time out once while exports run": send_codes_beside_exports,
    "Lateness of retries under a task's rate": retry_under_rate,
    "One failure beside a hang of 4 s (p90)": fail_once_beside_hang,
    "Waiting retries after `reshard`": reshard_waiting_retries,
    "A mail beside a hang of 1 s (p90)": send_mails_beside_hang,
    "A mailing beside a hang of 1 s": send_mailing_beside_hang,
    "A mailing on a healthy queue": send_mailing,
}
