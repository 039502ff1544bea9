"""Measure the response time of each admin page on a large queue, and what it costs Redis.

The queue has 100,000 groups with 1,000,000 messages, 10,000 halted groups, 1,000 dead letters,
100,000 history entries and 200 busy workers. A second queue has 3,000 finished tasks.

Exits with status 1 if a script call takes more than 10 ms, or if a page takes more than 300 ms or
needs more than 10 round trips per shard of a queue. A page that scans data may need 100 round
trips, because its calls must be short, and half a second, because Redis's own work takes up to half
of the 300 ms. One that reads every failing group or searches the whole history may take a second.

Redis's times are the CPU time that the server reports for its main thread. Each call counts with
the least of its repeats, so other load on the machine has little effect on them.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from threading import Lock
from typing import Any, NamedTuple
from unittest.mock import patch

import redis
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

from benchmarks import report
from benchmarks.server import add_server_options, temporary_server
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.running_calls import RunningCall, StackFrame, encode_report
from groupqueue.core.inspection.snapshot import encode_running
from groupqueue.core.message_history import RawEntry, encode_entry, encode_page
from groupqueue.core.shard_layout import Layout
from groupqueue.core.topic_statistics import TopicStats
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from groupqueue.transport.redis import RedisTransport, raw_envelope

GROUPS, DEPTH, HALTED, DEAD, WORKERS = 100_000, 10, 10_000, 1_000, 200
TASKS = 3_000
MAX_PAGE_MS, MAX_CALL_MS, MAX_ROUND_TRIPS = 300, 10, 10
# These pages scan data that has no index, which takes many calls if each is to be short.
MAX_SCAN_MS, MAX_SCAN_ROUND_TRIPS = 500, 100
SCANNING_PAGES = (
    "overview/",
    "now/",
    "groups/?order=messages",
    "groups/?order=held",
    "group/",
    "dead/?error",
)
# These pages scan so much that Redis alone needs most of MAX_PAGE_MS.
MAX_LONG_SCAN_MS = 1000
LONG_SCANNING_PAGES = ("errors/", "topic/", "find/", "runs/?", "message/")
CALLS = 50  # Running in each worker.
REPEATS = 5


class Call(NamedTuple):
    """Identifies a script call among those of one request."""

    prefix: str
    script: str
    number: int


class Measurement(NamedTuple):
    """The cost of one page."""

    url: str
    page_ms: float
    python_ms: float
    """The CPU time of the web process."""
    redis_ms: float
    longest_call_ms: float
    round_trips: int
    """To the queue that got the most."""
    scripts: dict[str, list[float]]
    """The duration of each call, by script."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Print each page's cost, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pages", description=__doc__)
    report.add_options(parser, "pages", rounds=False)
    parser.add_argument("--shards", type=int, default=1, help="number of shards (default: 1)")
    parser.add_argument(
        "--workers", type=int, default=WORKERS, help="workers per shard (default: 200)"
    )
    parser.add_argument(
        "--only",
        nargs="+",
        default=[""],
        metavar="TEXT",
        help="only measure the pages whose URLs contain one of these texts",
    )
    parser.add_argument("--calls", action="store_true", help="list each page's script calls")
    add_server_options(parser)
    options = parser.parse_args(arguments)
    os.environ["GROUPQUEUE_BENCHMARK_ADMIN"] = "1"
    os.environ["GROUPQUEUE_BENCHMARK_TASKS"] = "1"
    os.environ["GROUPQUEUE_BENCHMARK_SHARDS"] = str(options.shards)
    with temporary_server(options.server, options.connect) as server, server.client() as monitor:
        call_command("migrate", run_syncdb=True, verbosity=0)
        _fill(options.scale)
        task_id = _run_tasks(math.ceil(TASKS * options.scale))
        urls = [url for url in _get_urls(task_id) if any(text in url for text in options.only)]
        if not urls:
            parser.error(f"no page's URL contains any of {options.only}")
        client = Client(headers={"host": "127.0.0.1"})
        client.force_login(get_user_model().objects.create_superuser("root"))
        print(f"{'ms':>5} {'Python':>6} {'Redis':>6} {'longest call':>12} {'round trips':>11} page")
        pages = []
        for url in urls:
            _send_heartbeats(int(options.workers * options.scale))
            pages.append(_measure_page(url, client, monitor))
            _print_page(pages[-1], options.shards, with_calls=options.calls)
    result = {"pages": [page._asdict() for page in pages], "tables": {"pages": _summarize(pages)}}
    report.write(result, options.output)
    has_missed = any(_get_missed_limits(page, options.shards) for page in pages)
    return int(has_missed and options.scale >= 1)


def _get_missed_limits(page: Measurement, shards: int) -> list[str]:
    is_long_scan = page.url.startswith(LONG_SCANNING_PAGES)
    is_scan = is_long_scan or page.url.startswith(SCANNING_PAGES)
    max_trips = (MAX_SCAN_ROUND_TRIPS if is_scan else MAX_ROUND_TRIPS) * shards
    max_ms = MAX_SCAN_MS if is_scan else MAX_PAGE_MS
    checks = {
        "time": page.page_ms > (MAX_LONG_SCAN_MS if is_long_scan else max_ms),
        "longest call": page.longest_call_ms > MAX_CALL_MS,
        "round trips": page.round_trips > max_trips,
    }
    return [name for name, is_missed in checks.items() if is_missed]


def _print_page(page: Measurement, shards: int, *, with_calls: bool) -> None:
    missed = ", ".join(_get_missed_limits(page, shards))
    print(
        f"{page.page_ms:5.0f} {page.python_ms:6.0f} {page.redis_ms:6.1f}"
        f" {page.longest_call_ms:12.1f} {page.round_trips:11} {page.url}"
        f"{f'  missed: {missed}' if missed else ''}",
        flush=True,
    )
    if with_calls:
        for script, durations in page.scripts.items():
            print(f"{'':14}{script}: {' '.join(f'{ms:.1f}' for ms in durations)}")


def _summarize(pages: Sequence[Measurement]) -> str:
    figures = {
        "Fastest page (ms)": min(page.page_ms for page in pages),
        "Slowest page (ms)": max(page.page_ms for page in pages),
        "Most Redis time (ms)": max(page.redis_ms for page in pages),
        "Longest call (ms)": max(page.longest_call_ms for page in pages),
        "Most round trips": max(page.round_trips for page in pages),
    }
    return report.format_markdown([list(figures), [f"{value:,.0f}" for value in figures.values()]])


def _fill(scale: float) -> None:
    """Fill each shard with sample data, then store the shard layout."""
    shards, client = get_queue().shards, get_transport("default").client
    groups: defaultdict[int, list[str]] = defaultdict(list)
    for number in range(int(GROUPS * scale)):
        groups[shards.layout.shard_of(f"order-{number}")].append(f"order-{number}")
    for shard, names in groups.items():
        with closing(RedisTransport(client, shards.prefix(shard))) as transport:
            _fill_shard(transport, names, scale / shards.setting)
            _fill_history(transport, names)
    if shards.setting > 1:
        get_queue().perform(
            calls.sharding.layout(shards.prefix(0), Layout(shards.setting, version=1).stored)
        )


def _fill_shard(transport: RedisTransport, groups: Sequence[str], scale: float) -> None:
    """Publish messages and fail some groups."""
    body = b'["orders.paid",{"n":1}]'
    for _ in range(DEPTH):
        for chunk in calls.common.chunked(groups, 1000):
            transport.publish_envelopes([raw_envelope(group, body, 2) for group in chunk])
    for settle, count in ((Settlement.dead, DEAD), (Settlement.halt, HALTED)):
        for chunk in calls.common.chunked(range(int(count * scale)), 400):
            leases = transport.fetch("w", [], len(chunk), visibility=300).leases
            settlements = [
                settle(lease, "max_attempts", f"ValueError: {lease.group} has no rate {number % 7}")
                for number, lease in enumerate(leases)
            ]
            details = ("orders.paid", "  File\n" * 50)
            transport.fetch(
                "w",
                [settlement.with_details(*details) for settlement in settlements],
                0,
                visibility=300,
            )


def _send_heartbeats(workers: int) -> None:
    """Register the workers. Without recent heartbeats, the pages wouldn't list their calls."""
    queue = get_queue()
    stack = tuple(StackFrame(f"/srv/shop/module_{line}.py", line, "run") for line in range(20))
    call = RunningCall(
        topic="orders.paid",
        name="orders.paid",
        groups=("order-0",),
        group_count=1,
        seconds=90,
        stack=stack,
    )
    call_report = (CALLS, encode_report([call] * CALLS))
    for number in range(workers):
        running = encode_running([("orders.paid", f"order-{number}", 1.5)])
        fields: dict[str, str | int] = {"host": f"web-{number}", "running": running}
        heartbeat = partial(
            calls.worker.heartbeat,
            worker_id=f"w-{number}",
            fields=fields,
            retention_ms=3_600_000,
            report=call_report,
        )
        queue.run(queue.shards.each(heartbeat))
        work = [(f"topic-{topic}", TopicStats({"handled": 9, 40: 9})) for topic in range(20)]
        queue.perform(calls.worker.report_metrics(queue.prefix, work))


def _fill_history(transport: RedisTransport, groups: Sequence[str]) -> None:
    """Record one history entry per group.

    Each entry is stored as if it came from a separate fetch, which is the worst case for storage.
    """
    for chunk in calls.common.chunked(groups, 64):
        now_us, call = time.time_ns() // 1000, ("orders.paid", 0.01)
        entries = [
            RawEntry(
                now_us + index,
                b"web-1:4242:0123abcd",
                encode_entry(group, new_id(), b"handled", 1, call)[1:],
            )
            for index, group in enumerate(chunk)
        ]
        pages = [(now_us, encode_page(entries))]
        transport.perform(
            calls.history.move_history(transport.prefix, b"%d 3600000 1" % GROUPS, pages)
        )


def _run_tasks(count: int) -> str:
    """Run tasks in the second queue, and return the id of the last one."""
    from benchmarks.workloads.memory_tasks import store  # noqa: PLC0415 - requires the settings
    from groupqueue.testing import run_until_empty  # noqa: PLC0415 - requires the settings

    for number in range(count):
        result = store.using(queue_name="mail").enqueue(number, f"customer-{number}@example.com")
    run_until_empty("mail", limit=count)
    return str(result.id)


def _get_urls(task_id: str) -> Iterator[str]:
    """Yield the URL of every tab, and those of some detail and search pages."""
    from groupqueue.admin.pages import PAGES  # noqa: PLC0415 - requires the models

    queue = get_queue()
    [dead_letter] = queue.dead_letters(limit=1).letters
    [*_, last] = queue.groups(order="messages").groups
    [halted] = queue.groups(order="held", limit=1).groups
    yield from (f"{name}/" for name, page in PAGES.items() if not page.required_param)
    yield "now/?hours=24"
    yield f"group/?group={halted.group}"
    yield "topic/?topic=orders.paid"
    yield f"edit/?group={halted.group}"
    yield "groups/?order=messages"
    yield "groups/?order=held"
    yield "groups/?order=leased"
    yield "groups/?order=parked"
    yield "topic/?topic=topic-1"
    yield "dead/?error=nothing"
    yield f"letter/?entry={dead_letter.entry}"
    yield f"group/?group={last.group}"
    yield f"message/?id={last.head_id}&group={last.group}"
    yield f"message/?id={last.head_id}"
    yield "runs/?name=nothing"
    for text in (last.group, "nothing", last.head_id, "01a2b3c4d5"):
        yield f"find/?text={text}"
    yield "runs/?queue=mail"
    yield "runs/?queue=mail&arguments=nothing"
    yield "find/?queue=mail&text=nobody@example.com"
    yield "topic/?queue=mail&topic=benchmarks.workloads.memory_tasks.store"
    yield f"message/?queue=mail&id={task_id}"


def _measure_page(url: str, client: Client, monitor: redis.Redis) -> Measurement:
    """Request a page several times for its response time, and again for its calls."""
    path = reverse("admin:groupqueue_groupqueue_changelist") + url
    page_seconds, python_seconds = [], []
    for _ in range(REPEATS):
        started, cpu_started = time.perf_counter(), time.process_time()
        response = client.get(path)
        page_seconds.append(time.perf_counter() - started)
        python_seconds.append(time.process_time() - cpu_started)
        if response.status_code != 200:
            raise RuntimeError(f"{url}: status {response.status_code}")

    repeats = [_measure_calls(path, client, monitor) for _ in range(REPEATS)]
    scripts: defaultdict[str, list[float]] = defaultdict(list)
    for call in repeats[-1]:
        scripts[call.script].append(min(repeat[call] for repeat in repeats if call in repeat))
    durations = [ms for script_durations in scripts.values() for ms in script_durations]
    calls_by_queue = Counter(call.prefix.rpartition(":")[0] for call in repeats[-1])
    return Measurement(
        url=url,
        page_ms=statistics.median(page_seconds) * 1000,
        python_ms=min(python_seconds) * 1000,
        redis_ms=sum(durations),
        longest_call_ms=max(durations, default=0),
        round_trips=max(calls_by_queue.values(), default=0),
        scripts=dict(scripts),
    )


def _measure_calls(path: str, client: Client, monitor: redis.Redis) -> dict[Call, float]:
    """Request a page and return the server's CPU time for each call, in milliseconds."""
    durations: dict[Call, float] = {}
    evaluate, lock = RedisTransport._evaluate, Lock()

    def measure(transport: RedisTransport, call: calls.ScriptCall[Any]) -> object:
        with lock:
            number = sum(
                (other.prefix, other.script) == (call.prefix, call.script) for other in durations
            )
            started_ms = _read_cpu_ms(monitor)
            try:
                return evaluate(transport, call)
            finally:
                key = Call(call.prefix, call.script, number)
                durations[key] = _read_cpu_ms(monitor) - started_ms

    with patch.object(RedisTransport, "_evaluate", measure):
        client.get(path)
    return durations


def _read_cpu_ms(monitor: redis.Redis) -> float:
    info = monitor.info("cpu")
    # Only Linux reports the main thread separately.
    suffix = "_main_thread" if "used_cpu_sys_main_thread" in info else ""
    return float(info[f"used_cpu_sys{suffix}"] + info[f"used_cpu_user{suffix}"]) * 1000


if __name__ == "__main__":
    sys.exit(main())
