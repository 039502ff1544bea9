"""Problems with calls that hold a thread for long and then fail, as when their service hangs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.core.retries import SLOW_FAILURE_SECONDS
from groupqueue.reports.problems.base import Problem
from groupqueue.reports.problems.evidence import Evidence
from groupqueue.reports.problems.wording import (
    format_command,
    format_group,
    format_name,
    format_seconds,
)

MIN_WAIT_SECONDS = 2.0
"""Work that has been due for this long lacks a thread, because idle workers poll that often."""


def check_slow_failures(evidence: Evidence) -> Iterator[Problem]:
    """Report first attempts that fill the threads, and retries that wait for a turn."""
    if evidence.live_workers and not evidence.snapshot.stopped_since:
        yield from _check_first_attempts(evidence)
        yield from _check_waiting_retries(evidence)


def _check_first_attempts(evidence: Evidence) -> Iterator[Problem]:
    if not any(late.view.wait_seconds >= MIN_WAIT_SECONDS for late in evidence.groups):
        return
    running = [(worker, call) for worker in evidence.live_workers for call in worker.running]
    failed_at = {message.group: message.first_failed_at for message in evidence.failing}
    hanging = Counter(
        call.name
        for worker, call in running
        if failed_at.get(call.group, call.since) >= call.since  # It was a first attempt.
        if _fails_slowly(evidence, call.name, (worker.seen_at - call.since).total_seconds())
    )
    if not hanging or hanging.total() < len(running) / 2 or not _are_threads_taken(evidence):
        return
    [(name, _count)] = hanging.most_common(1)
    text = _(
        "first attempts of '%s' fail slowly and fill the workers' threads, so other work waits"
    )
    hint = _(
        "Shorten its client's timeout, run %s until its service is back, or raise --processes. Only"
        " raise --concurrency if your tasks are thread-safe."
    ) % format_command(evidence.config.name, "pause-topic", name)
    yield Problem("slow-failures", "notice", text % format_name(name), hint, "workers")


def _fails_slowly(evidence: Evidence, name: str, running_seconds: float) -> bool:
    """Return whether a task's failures take most of its time, if they are like a running call."""
    load = evidence.topics.get(name)
    if load is None or not load.failed:
        return False
    call_seconds = max(load.mean_seconds, running_seconds)
    total_seconds = load.mean_seconds * (load.handled + load.failed)
    return call_seconds >= SLOW_FAILURE_SECONDS and load.failed * call_seconds >= total_seconds / 2


def _are_threads_taken(evidence: Evidence) -> bool:
    """Return whether the threads are busy, allowing for those that are between two calls."""
    snapshot = evidence.snapshot
    concurrencies = [worker.fields.get("concurrency", "") for worker in evidence.live_workers]
    threads = sum(int(text) if text.isdecimal() else 1 for text in concurrencies)
    leases = sum(tier.leased for tier in snapshot.tiers)
    return leases >= 0.75 * threads


def _check_waiting_retries(evidence: Evidence) -> Iterator[Problem]:
    waiting = [late for late in evidence.groups if late.view._awaits_turn]
    if not waiting:
        return
    late = max(waiting, key=lambda late: evidence.seconds_since(late.view.due_at))
    text = _("retries of slow failures are waiting for a turn; %(group)s has waited %(time)s") % {
        "group": format_group(late.view.group, late.name, late.view.head_id),
        "time": format_seconds(evidence.seconds_since(late.view.due_at)),
    }
    hint = _(
        "They only get a share of the threads until they succeed again, so that other work isn't"
        " delayed. Run %s to see why they fail."
    ) % format_command(evidence.config.name, "errors")
    yield Problem("slow-failures", "notice", text, hint, "group", {"group": late.view.group})
