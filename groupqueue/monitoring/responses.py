"""Read the queues, and build the responses of the monitoring views."""

from __future__ import annotations

import functools
import logging
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, TypeVar, cast

from django.http import HttpResponse, JsonResponse

from groupqueue import conf
from groupqueue.common.trace_suppression import suppress_tracing
from groupqueue.core import json_output
from groupqueue.core.inspection.partial_reads import describe_skipped, skipped_to_dict
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.exceptions import GroupQueueError
from groupqueue.outbox.backlog import Backlog, get_backlog, get_outbox_databases
from groupqueue.queues import Queue, get_queue
from groupqueue.reports.autoscaling import count_due_work
from groupqueue.reports.other_queues import read_queues
from groupqueue.reports.problems import find_problems
from groupqueue.reports.statistics import serialize_stats

T = TypeVar("T")

# A scrape waits for two rounds of queries, and Prometheus's default timeout is ten seconds.
QUERY_TIMEOUT_SECONDS = 3.0
QUERY_RETRY_SECONDS = 300.0

log = logging.getLogger("groupqueue")

_queries: dict[tuple[str, str], _Query] = {}


def get_stats() -> HttpResponse:
    """Return each queue's `group_queues stats --json` output and its trend for the last hour."""
    results = read_queues(conf.configured_queues(), _serialize_queue)
    return JsonResponse(
        {
            "queues": [
                {"queue": name}
                | ({"error": str(result)} if isinstance(result, Exception) else result)
                for name, result in results.items()
            ]
        }
    )


def get_metrics() -> HttpResponse:
    """Return Prometheus metrics for all queues."""
    try:
        from groupqueue.integrations import prometheus  # noqa: PLC0415 - optional dependency
    except ImportError:
        text = 'Metrics require prometheus-client: pip install "groupqueue[prometheus]"\n'
        return HttpResponse(text, status=HTTPStatus.NOT_IMPLEMENTED, content_type="text/plain")
    views = {name: get_queue(name, fail_fast=True).partial() for name in conf.configured_queues()}
    queries = {
        name: _start_query("outbox", name, functools.partial(get_backlog, name))
        for name in views
        if get_outbox_databases(name)
    }

    def read(queue: Queue) -> prometheus.Reading:
        reading = prometheus.read(view := views[queue.name])
        return reading._replace(due_work=count_due_work(view, reading.snapshot))

    readings = read_queues(conf.configured_queues(), read)
    unread = Backlog(trouble="the query did not finish")
    outboxes = {name: query.result(unread) for name, query in queries.items()}
    for name, reading in readings.items():
        result = reading if isinstance(reading, GroupQueueError) else reading.snapshot
        find = functools.partial(_find_problems, views[name], result, outboxes.get(name))
        queries[name] = _start_query("problems", name, find)
    problems = {name: queries[name].result([("unchecked", "warning")]) for name in views}
    text = prometheus.queue_metrics(readings, outboxes, problems)
    return HttpResponse(text, content_type=prometheus.CONTENT_TYPE)


class _Query(threading.Thread):
    """A thread that reads a queue's outbox or problems.

    The query runs in the background because a scrape can't wait for the database's own timeout.
    """

    def __init__(self, subject: str, queue: str, read: Callable[[], Any]) -> None:
        super().__init__(name=f"groupqueue-{subject}-metrics-{queue}", daemon=True)
        self._subject, self._queue, self._read = subject, queue, read
        self._created_at = time.monotonic()
        self._result: Any = None

    @property
    def age_seconds(self) -> float:
        return time.monotonic() - self._created_at

    @suppress_tracing()
    def run(self) -> None:
        try:
            self._result = self._read()
        except Exception:
            fields = {"action": "outbox_metrics_failed", "queue": self._queue}
            text = "Could not read the %s of queue %r"
            log.exception(text, self._subject, self._queue, extra=fields)

    def result(self, default: T) -> T:
        self.join(QUERY_TIMEOUT_SECONDS - self.age_seconds)
        return default if self._result is None else cast(T, self._result)


def _start_query(subject: str, queue: str, read: Callable[[], Any]) -> _Query:
    """Start a query, or return the one that is already running.

    This keeps queries from piling up while the database is unresponsive.
    """
    query = _queries.get((subject, queue))
    if query is None or not query.is_alive() or query.age_seconds > QUERY_RETRY_SECONDS:
        query = _Query(subject, queue, read)
        query.start()
        _queries[subject, queue] = query
    return query


def _find_problems(
    queue: Queue, result: Snapshot | GroupQueueError, outbox: Backlog | None
) -> list[tuple[str, str]]:
    try:
        if isinstance(result, GroupQueueError):
            raise result
        problems = find_problems(queue, result, outbox)
    except GroupQueueError as error:
        problems = find_problems(queue, None, outbox, error=str(error))
    return [(problem.id, problem.level) for problem in problems]


def _serialize_queue(queue: Queue) -> dict[str, Any]:
    view = queue.partial()
    trend = json_output.to_dict(view.trend())
    document = serialize_stats(view, view.snapshot(limit=1), get_backlog(queue.name))
    document |= {"exceeded": [], "trend": trend}
    if view.skipped:  # Monitors that only look for "error" must notice an unavailable shard.
        document |= skipped_to_dict(view.skipped) | {"error": describe_skipped(view.skipped)}
    return document
