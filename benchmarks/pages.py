"""Measure the response time of each admin page on a large queue.

The queue has 100,000 groups with 1,000,000 messages, 10,000 halted groups, 1,000 dead letters,
100,000 history entries and 200 busy workers. Exits with status 1 if a page takes more than 300 ms,
or more than 10 round trips per shard of a queue. A search of all dead letters may take 10 more.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing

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
MAX_SECONDS, MAX_ROUND_TRIPS = 0.3, 10
CALLS = 50  # Running in each worker.
REPEATS = 5


def main(arguments: Sequence[str] | None = None) -> int:
    """Print each page's response time and round trips, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pages", description=__doc__)
    report.add_options(parser, "pages", rounds=False)
    parser.add_argument("--shards", type=int, default=1, help="number of shards (default: 1)")
    parser.add_argument(
        "--workers", type=int, default=WORKERS, help="workers per shard (default: 200)"
    )
    add_server_options(parser)
    options = parser.parse_args(arguments)
    os.environ["GROUPQUEUE_BENCHMARK_ADMIN"] = "1"
    os.environ["GROUPQUEUE_BENCHMARK_SHARDS"] = str(options.shards)
    with temporary_server(options.server, options.connect):
        _fill(options.scale, options.workers)
        missed, pages = 0, list(_measure_pages())
        print(f"{'page':80} {'ms':>4} {'round trips':>11}")
        for url, seconds, trips in pages:
            max_trips = MAX_ROUND_TRIPS * options.shards * (2 if "dead/?error" in url else 1)
            is_slow = seconds > MAX_SECONDS or trips > max_trips
            missed += is_slow
            print(f"{url:80} {seconds * 1000:4.0f} {trips:11}{'  missed' if is_slow else ''}")
    times_ms = [seconds * 1000 for _, seconds, _ in pages]
    figures = (min(times_ms), max(times_ms), max(trips for *_, trips in pages))
    header = ["Fastest page (ms)", "Slowest page (ms)", "Most round trips"]
    table = report.format_markdown([header, [f"{figure:,.0f}" for figure in figures]])
    report.write({"pages": pages, "tables": {"pages": table}}, options.output)
    return int(missed > 0 and options.scale >= 1)


def _fill(scale: float, workers: int) -> None:
    """Fill each shard with sample data, then store the shard layout."""
    shards, client = get_queue().shards, get_transport("default").client
    groups: defaultdict[int, list[str]] = defaultdict(list)
    for number in range(int(GROUPS * scale)):
        groups[shards.layout.shard_of(f"order-{number}")].append(f"order-{number}")
    for shard, names in groups.items():
        with closing(RedisTransport(client, shards.prefix(shard))) as transport:
            _fill_shard(transport, names, scale / shards.setting, int(workers * scale))
            _fill_history(transport, names)
    if shards.setting > 1:
        get_queue().perform(
            calls.sharding.layout(shards.prefix(0), Layout(shards.setting, version=1).stored)
        )


def _fill_shard(
    transport: RedisTransport, groups: Sequence[str], scale: float, workers: int
) -> None:
    """Publish messages, fail some groups and register the workers."""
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
    stack = tuple(StackFrame(f"/srv/shop/module_{line}.py", line, "run") for line in range(20))
    call = RunningCall(
        topic="orders.paid",
        name="orders.paid",
        groups=(groups[0],),
        group_count=1,
        seconds=90,
        stack=stack,
    )
    call_report = (CALLS, encode_report([call] * CALLS))
    for number in range(workers):
        running = encode_running([("orders.paid", groups[number % len(groups)], 1.5)])
        fields: dict[str, str | int] = {"host": f"web-{number}", "running": running}
        heartbeat = calls.worker.heartbeat(
            transport.prefix, f"w-{number}", fields, retention_ms=3_600_000, report=call_report
        )
        transport.perform(heartbeat)
        work = [(f"topic-{topic}", TopicStats({"handled": 9, 40: 9})) for topic in range(20)]
        if transport.prefix == get_queue().prefix:
            transport.perform(calls.worker.report_metrics(transport.prefix, work))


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


def _get_urls() -> Iterator[str]:
    """Yield the URL of every tab, and those of some detail and search pages."""
    from groupqueue.admin.pages import PAGES  # noqa: PLC0415 - requires the models

    queue = get_queue()
    [dead_letter] = queue.dead_letters(limit=1).letters
    [*_, last] = queue.groups(order="messages").groups
    base = reverse("admin:groupqueue_groupqueue_changelist")
    [halted] = queue.groups(order="held", limit=1).groups
    yield from (f"{base}{name}/" for name, page in PAGES.items() if not page.required_param)
    yield f"{base}now/?hours=24"
    yield f"{base}group/?group={halted.group}"
    yield f"{base}topic/?topic=orders.paid"
    yield f"{base}edit/?group={halted.group}"
    yield f"{base}groups/?order=messages"
    yield f"{base}groups/?order=held"
    yield f"{base}dead/?error=nothing"
    yield f"{base}letter/?entry={dead_letter.entry}"
    yield f"{base}group/?group={last.group}"
    for text in (last.group, "nothing", last.head_id, "01a2b3c4d5"):
        yield f"{base}find/?text={text}"


def _measure_pages() -> Iterator[tuple[str, float, int]]:
    """Request each page several times and yield its URL, median time and round trips."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    client, sent_calls = Client(headers={"host": "127.0.0.1"}), Counter[str]()
    client.force_login(get_user_model().objects.create_superuser("root"))
    evaluate = RedisTransport._evaluate

    def record_call(transport: RedisTransport, call: calls.ScriptCall[object]) -> object:
        sent_calls[call.prefix.rpartition(":")[0]] += 1  # Count the calls per queue.
        return evaluate(transport, call)

    RedisTransport._evaluate = record_call  # type: ignore[method-assign,assignment]
    for url in _get_urls():
        times = []
        for _ in range(REPEATS):
            sent_calls.clear()
            started = time.perf_counter()
            response = client.get(url)
            times.append(time.perf_counter() - started)
            if response.status_code != 200:
                raise RuntimeError(f"{url}: status {response.status_code}")
        yield url, statistics.median(times), max(sent_calls.values(), default=0)


if __name__ == "__main__":
    sys.exit(main())
