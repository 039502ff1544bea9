"""Find the bulk jobs that an action would overtake, and finish a job without a worker."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionResult
from groupqueue.actions.bulk import describe_job
from groupqueue.common.command_lines import format_command_line, format_short_command
from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.stored_messages import MessagePage
from groupqueue.core.operations.bulk_jobs import (
    Change,
    JobView,
    find_predecessors,
    is_unfinished,
    read_open_jobs,
    select_overtaken,
)
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.exceptions import (
    GroupQueueError,
    ServerOutOfMemory,
    ServerUnavailable,
    WrongKeyType,
)
from groupqueue.queues import Queue
from groupqueue.queues.base import MAX_PAGE_SIZE
from groupqueue.reports.message_details import MessageDetails

CLAIM_MS = 15_000
"""How long a job stays with a command that has been killed."""
POLL_SECONDS = 0.5


def find_overtaken(queue: Queue, get_change: Callable[[], Change | None]) -> list[JobView]:
    """Return the jobs that must finish before a change, oldest first.

    Without an unfinished job, this takes one Redis call, and `get_change` isn't called.
    """
    try:
        jobs = list(filter(is_unfinished, _read_open_jobs(queue)))
    except WrongKeyType:  # No job can run either.
        return []
    except ServerUnavailable:
        if queue.shards.layout.in_use == 1:
            raise
        return []  # The action may only need another shard.
    if not jobs:
        return []
    change = get_change()
    if change is None:
        return []
    overtaken = select_overtaken(change, jobs)
    if change.kind == "start":
        return [job for job in overtaken if not _slowly_cancels_paused_topic(queue, job)]
    return overtaken


def refuse_overtaking(queue: Queue, get_change: Callable[[], Change | None]) -> ActionResult | None:
    """Return a refusal if a change would release messages that a job is still cancelling.

    This is for a request, which has no time to finish the job.
    """
    for job in find_overtaken(queue, get_change):
        if job.request and job.request.kind == "cancel":
            text = _(
                "Nothing was changed, because cancelled messages could run. A worker must first"
                " finish this job: %(job)s. Try again when Bulk actions shows it as done. To"
                " abandon the job, choose Stop there, or run `%(command)s`."
            )
            command = format_short_command(queue.name, "stop-job", job.id)
            text %= {"job": describe_job(job.request), "command": command}
            return ActionResult("unfinished job", text)
    return None


def read_group_change(queue: Queue, group: str) -> Change:
    """Return the change of an action that lets a group continue."""
    return Change("release", _get_topics(queue.peek(group, limit=MAX_PAGE_SIZE)), group)


def read_rate_change(queue: Queue, group: str | None) -> Change:
    """Return the change of setting the rate limit of a group, or of the queue."""
    return read_group_change(queue, group)._replace(kind="rate") if group else Change("rate")


def read_arrival_change(queue: Queue, details: MessageDetails) -> Change:
    """Return the change of rescheduling a message, which may also be holding its group."""
    if not details.group:
        return Change("release")
    topics = read_group_change(queue, details.group).topics
    return Change("release", None if topics is None else {*topics, details.name}, details.group)


def read_removal_change(queue: Queue, details: MessageDetails) -> Change | None:
    """Return the change of cancelling a message, or None if no job should delay that."""
    if details.state == "dead":
        return Change("purge", [details.name], details.group)
    if details.state == "running" or not details.group:
        return None
    page = queue.peek(details.group, limit=MAX_PAGE_SIZE)
    releases_others = page.depth > 1 and page.messages and page.messages[0].id == details.id
    return Change("cancel", _get_topics(page), details.group) if releases_others else None


class JobFinisher:
    """Runs jobs in this process. If a live worker or another command has a job, it waits."""

    def __init__(self, queue: Queue, show_progress: Callable[[JobView], None]) -> None:
        self.is_interrupted = False
        """Set this to leave the job to the workers, once the current batch has been counted."""
        self.awaited_id = ""
        """The last job that was found to be running in another process."""
        self._queue = queue
        self._show_progress = show_progress
        self._id = new_id()
        self._polled_at = 0.0

    def finish(self, job_id: str) -> JobView:
        """Finish a job and those that it must follow, and return its final state.

        Raises:
            KeyboardInterrupt: If `is_interrupted` is set.
            ServerOutOfMemory: If a job can't continue because Redis is full.
            ServerUnavailable: If Redis or a durable queue's database is unavailable.
        """
        while True:
            if self.is_interrupted:
                raise KeyboardInterrupt
            jobs = self._queue.jobs()
            job = next((job for job in jobs if job.id == job_id), None)
            if job is None:
                raise ServerUnavailable(f"Redis has lost job {job_id}; submit it again")
            if not is_unfinished(job):
                return job
            while predecessors := find_predecessors(job, jobs):
                job = predecessors[0]
            self._show_progress(job)
            try:
                if self._claim(job.id, CLAIM_MS):
                    self._run(job.id)
                else:
                    self._wait(job)
            except ServerOutOfMemory as error:
                command = format_command_line(self._queue.name, "stop-job", job.id)
                raise ServerOutOfMemory(
                    f"job {job.id} can't finish while Redis is full. Free some memory or run"
                    f" `{command}`, and then repeat this command. {error}"
                ) from error

    def _wait(self, job: JobView) -> None:
        self.awaited_id = job.id
        if job.request and job.request.kind == "redrive":
            # A full Redis rejects a redrive, and its worker would keep trying.
            self._queue.run(self._queue.shards.each(calls.eviction.probe_memory))
        time.sleep(POLL_SECONDS)

    def _run(self, job_id: str) -> None:
        def perform(call: calls.ScriptCall[Any]) -> Any:
            if self.is_interrupted and call.script == "scan_messages":  # Nothing has changed yet.
                raise KeyboardInterrupt
            self._poll(job_id)
            return self._queue.perform(call)

        def sleep(seconds: float) -> None:
            if not self.is_interrupted:
                self._poll(job_id)
                time.sleep(seconds)

        config = conf.get_config(self._queue.name)
        flow = run_job(
            config.shards,
            config.codec,
            job_id,
            self._id,
            should_hand_over=lambda: self.is_interrupted,
            get_result_ms=conf.get_result_ms,
            dedup_ms=round(config.dedup_window * 1000),
            waits_for_outcomes=False,
        )
        try:
            calls.run_flow(flow, perform, sleep)
        finally:
            with contextlib.suppress(GroupQueueError):  # The claim also expires.
                self._claim(job_id, 0)

    def _poll(self, job_id: str) -> None:
        """From time to time, renew the claim and show the job's progress."""
        if time.monotonic() - self._polled_at < POLL_SECONDS:
            return
        self._claim(job_id, CLAIM_MS)
        for job in _read_open_jobs(self._queue):
            if job.id == job_id:
                self._show_progress(job)

    def _claim(self, job_id: str, claim_ms: int) -> bool:
        self._polled_at = time.monotonic()
        claim = partial(
            calls.operations.update_job, job_id=job_id, worker_id=self._id, claim_ms=claim_ms
        )
        return self._queue.run(self._queue.shards.at(0, claim)) == "ok"


def _read_open_jobs(queue: Queue) -> tuple[JobView, ...]:
    return queue.run(queue.shards.at(0, read_open_jobs)).jobs


def _slowly_cancels_paused_topic(queue: Queue, job: JobView) -> bool:
    request = job.request
    if not (request and request.kind == "cancel" and request.per_second):
        return False
    pauses = queue.snapshot(limit=1).paused_topics
    return any(pause.topic == request.filter.topic for pause in pauses)


def _get_topics(page: MessagePage) -> set[str] | None:
    """Return the topics and tasks of a group's messages, or None if the page lacks some."""
    return {message.name for message in page.messages} if len(page.messages) >= page.depth else None
