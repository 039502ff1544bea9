"""The cost of finding problems in a large queue. Run with `-m long -s` to see the script times."""

from __future__ import annotations

import sys
from collections.abc import Callable

import pytest

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.messages import Lease
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.reports.problems import find_problems
from groupqueue.transport.redis import RedisTransport, raw_envelope
from tests.reports.problem_site import Site, make_overdue


def settle(site: Site, count: int, build: Callable[[Lease], Settlement]) -> None:
    for chunk in calls.common.chunked(range(count), 400):
        leases = site.transport.fetch("w", [], len(chunk), visibility=300).leases
        site.transport.fetch("w", [build(lease) for lease in leases], 0, visibility=300)


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.parametrize(
    ("failing", "halted", "paused"), [(0, 0, 0), (213, 40, 15_000), (20_000, 10_000, 15_000)]
)
def test_large_queue_takes_a_bounded_number_of_round_trips(
    site: Site,
    failing: int,
    halted: int,
    paused: int,
) -> None:
    site.configure(MAX_LATENESS=0.001)  # Every check has something to read.
    site.schedule()
    groups = [f"order-{number}" for number in range(100_000)]
    for _ in range(10):
        for chunk in calls.common.chunked(groups, 1000):
            site.transport.publish_envelopes([raw_envelope(g, b'["note",1]', 2) for g in chunk])
    details = "note", '  File "shop/tasks.py", line 1, in charge\n' * 20
    site.queue.pause_topic("mail")
    settle(site, paused, lambda lease: Settlement.paused(lease, 3600, "mail", "mail"))
    settle(site, failing, lambda lease: Settlement.retry(lease, 3600, "E").with_details(*details))
    settle(site, halted, lambda lease: Settlement.halt(lease, "why", "E").with_details(*details))
    settle(site, 1000, lambda lease: Settlement.dead(lease, "why", "E").with_details(*details))
    for _ in range(2):
        site.transport.fetch("w", [], 400, visibility=300)
    make_overdue(site)
    site.report(failed=400)
    stats = [(f"topic-{number}", TopicStats(handled=9)) for number in range(99)]
    site.queue.perform(calls.worker.report_metrics(site.queue.prefix, stats))
    site.beat()
    find_problems(site.queue, site.queue.snapshot(limit=1), None)  # Loads the scripts.
    spent, evaluate = [], RedisTransport._evaluate

    def read_cpu_ms() -> float:
        info = site.client.info("cpu")
        return (info["used_cpu_user"] + info["used_cpu_sys"]) * 1000

    def measure(transport: RedisTransport, call: calls.ScriptCall[object]) -> object:
        before, reply = read_cpu_ms(), evaluate(transport, call)
        spent.append((call.script, round(read_cpu_ms() - before)))
        return reply

    site.patch.setattr(RedisTransport, "_evaluate", measure)
    problems = find_problems(site.queue, site.queue.snapshot(limit=1), None)

    sys.stdout.write(
        f"{len(spent)} round trips, {sum(ms for _, ms in spent)} ms of server CPU: {spent}\n"
    )
    assert len(spent) <= 70
    warnings = {problem.id for problem in problems if problem.level == "warning"}
    assert ("long-wait" in warnings, "topic-failing" in warnings) == (True, bool(failing))
