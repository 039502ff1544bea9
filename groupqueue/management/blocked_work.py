"""Tell a worker's terminal which work is blocked, and which command continues it.

Here, a group also counts as blocked while its first message is waiting for a retry.
"""

from __future__ import annotations

import contextlib
import datetime
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from groupqueue.common.command_lines import format_command_line
from groupqueue.common.service_threads import try_start
from groupqueue.common.time_formats import format_duration
from groupqueue.common.trace_suppression import suppress_tracing
from groupqueue.core.display_names import abbreviate_group
from groupqueue.core.inspection.snapshot import GroupView, Snapshot
from groupqueue.core.inspection.snapshot_merging import read_snapshot
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.exceptions import GroupQueueError
from groupqueue.management.output import excerpt, identifier, pluralize
from groupqueue.queues import PartialQueue, get_queue
from groupqueue.registry import tasks as task_registry
from groupqueue.transport import shard_placement  # noqa: F401 - the thread must import nothing

POLL_SECONDS = 2.0
LONG_RETRY_SECONDS = 30.0
# How long an exiting worker waits for a read that has begun.
EXIT_WAIT_SECONDS = 0.5
MAX_READ = 200
MAX_LISTED = 3
"""The most groups or paused tasks of one kind that a report names."""
MAX_REMEMBERED = 10_000


class Notice(NamedTuple):
    """What is blocked, and what to do about it."""

    text: str
    advice: str
    command: str


class BlockedWorkReporter:
    """Reports blocked work once, in a thread, and with `keep_watching` also the calls that join it.

    Args:
        queues: The names of the worker's queues.
        write: Prints a notice.
        keep_watching: Whether to keep reading the queues.
    """

    def __init__(
        self, queues: Sequence[str], write: Callable[[Notice], None], *, keep_watching: bool
    ) -> None:
        self._watchers = [QueueWatcher(queue) for queue in queues]
        self._write = write
        self._keep_watching = keep_watching
        self._is_stopping = threading.Event()
        self._is_closed = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start reading, without waiting for Redis."""
        thread = threading.Thread(target=self._run, name="groupqueue-blocked-work", daemon=True)
        self._thread = try_start(thread)

    def stop(self) -> None:
        """Stop reading. Nothing is written afterwards."""
        self._is_stopping.set()
        if self._thread:
            self._thread.join(EXIT_WAIT_SECONDS)
        self._is_closed = True

    def _run(self) -> None:
        watchers = self._watchers
        while True:
            for watcher in watchers:
                # The worker's processes report an unavailable server.
                with contextlib.suppress(GroupQueueError), suppress_tracing():
                    for notice in watcher.read():
                        if not self._is_closed:
                            self._write(notice)
            if not self._keep_watching:  # A server may come up after the worker.
                watchers = [watcher for watcher in watchers if not watcher.has_read]
            if not watchers or self._is_stopping.wait(POLL_SECONDS):
                return


class QueueWatcher:
    """Finds what is blocked in one queue, with one call per shard if nothing has changed."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.has_read = False
        self._waiting: dict[tuple[str, ...], int] = {}
        """How many messages or groups were last seen waiting for each obstacle."""

    def read(self) -> list[Notice]:
        """Return all that is blocked the first time, and afterwards only what has grown."""
        queue = get_queue(self._name, fail_fast=True).partial()
        flow = read_snapshot(queue.shards, MAX_READ, queue.skipped, count_halted=False)
        snapshot = queue.run(flow)
        if len(self._waiting) > MAX_REMEMBERED:
            self._waiting.clear()

        notices = list(self._check_controls(snapshot))
        # A call that waits behind a retry is worth mentioning sooner than the retry itself.
        min_seconds = POLL_SECONDS if self.has_read else LONG_RETRY_SECONDS
        due_after = snapshot.taken_at + datetime.timedelta(seconds=min_seconds)
        retrying = [view for view in snapshot.parked if _is_retried_after(view, due_after)]
        # Each failed message of a concurrent group has a view, and one command retries them all.
        blocked = {(view.state, view.group): view for view in (*snapshot.held, *retrying)}
        for state in ("halted", "paused", "parked"):
            views = [view for view in blocked.values() if view.state == state]
            if self.has_read:
                notices += self._check_joined(queue, snapshot, views)
            else:
                notices += self._list_groups(snapshot, views)
        if not self.has_read:
            _check_group_names(queue, list(blocked.values()))
        self.has_read = True
        return notices

    def _check_controls(self, snapshot: Snapshot) -> Iterator[Notice]:
        """Report a stopped queue and paused tasks."""
        if snapshot.stopped_since:
            count = sum(tier.messages for tier in snapshot.tiers)
            if self._has_grown(("stopped", str(snapshot.stopped_since)), count):
                text = f"Queue {self._name} is stopped{_format_note(snapshot.stopped_reason)}."
                text += _format_waiting(count, "task")
                yield Notice(text, "To start it:", self._format_command("start"))
        pauses = [
            pause
            for pause in snapshot.paused_topics
            if self._has_grown(("topic", pause.topic, str(pause.since)), pause.groups)
        ]
        for pause in pauses[:MAX_LISTED]:
            kind = "Task" if task_registry.is_declared(pause.topic) else "Topic"
            text = f"{kind} {identifier(pause.topic)} is paused{_format_note(pause.reason)}."
            text += _format_waiting(pause.groups, "group")
            yield Notice(text, "To resume it:", self._format_command("resume-topic", pause.topic))
        if len(pauses) > MAX_LISTED:
            text = f"{len(pauses) - MAX_LISTED} more paused tasks or topics."
            yield Notice(text, "To list them:", self._format_command("stats"))

    def _list_groups(self, snapshot: Snapshot, views: list[GroupView]) -> Iterator[Notice]:
        """Report groups that are blocked in the same way, starting with the largest."""
        views.sort(key=lambda view: -view.depth)
        for view in views:
            self._waiting[_get_key(view)] = _count_waiting(view)
        for view in views[:MAX_LISTED]:
            yield self._describe_group(view, snapshot.taken_at)
        if len(views) > MAX_LISTED:
            yield self._describe_others(snapshot, views)

    def _check_joined(
        self, queue: PartialQueue, snapshot: Snapshot, views: list[GroupView]
    ) -> Iterator[Notice]:
        """Report the groups that calls have joined, of those that are blocked in the same way."""
        grown = []
        for view in views:
            is_known = _get_key(view) in self._waiting
            if self._has_grown(_get_key(view), _count_waiting(view)) and _count_waiting(view):
                grown.append((view, is_known))
        reported = []
        for view, is_known in grown[:MAX_LISTED]:
            page = queue.peek(view.group, start=view.depth - 1, limit=1)
            if not page.messages:
                continue
            last = page.messages[0]
            # The worker has just reported the halt, and that the group's later messages wait.
            is_new_halt = view.state == "halted" and not is_known
            if is_new_halt and view.held_since and last.published_at < view.held_since:
                continue
            notice = self._describe_group(view, snapshot.taken_at)
            name = identifier(last.name or last.id)
            reported.append(notice._replace(text=f"{name} is waiting. {notice.text}"))
        yield from reported
        if reported and len(grown) > MAX_LISTED:
            yield self._describe_others(snapshot, views, named=len(reported))

    def _has_grown(self, key: tuple[str, ...], count: int) -> bool:
        """Record how many are waiting, and return whether the obstacle is new or has more."""
        previous = self._waiting.get(key, -1)
        self._waiting[key] = count
        return count > previous

    def _describe_group(self, view: GroupView, now: datetime.datetime) -> Notice:
        group = f"Group {identifier(abbreviate_group(view.group, view.name))}"
        name = identifier(view.name or view.head_id)
        noun = "task" if task_registry.is_declared(view.name) or not view.name else "message"
        error = _format_note(view.last_error)
        if view.state == "paused":
            text = f"{group} is paused{_format_note(view.held_reason)}."
            text += _format_waiting(view.depth, noun)
            advice = "If all of its messages should run, resume it:"
            return self._advise(view, now, text, advice, "resume")

        # The rest of a concurrent group doesn't wait for a message that has failed.
        is_alone = view.is_started or view.group == view.head_id
        if view.state == "halted":
            age = format_duration((now - (view.held_since or now)).total_seconds())
            text = f"{name} failed {age} ago{error}"
            text = f"{text} and is halted." if is_alone else f"{group} is halted: {text}."
            advice = "Fix the cause, then retry it:"
        else:
            delay = format_duration(((view.due_at or now) - now).total_seconds())
            text = f"{name} failed{error} and will be retried in {delay}."
            text = text if is_alone else f"{group} is retrying: {text}"
            advice = "To retry it now:"
        text += _format_waiting(_count_waiting(view), f"later {noun}")
        return self._advise(view, now, text, advice, "retry")

    def _advise(
        self, view: GroupView, now: datetime.datetime, text: str, advice: str, subcommand: str
    ) -> Notice:
        if view.held_since and get_expiry_ms(view) <= now.timestamp() * 1000:
            advice = f"Its first step has expired, so a {subcommand} drops it. To see what to do:"
            subcommand = "explain"
        return Notice(text, advice, self._format_command(subcommand, view.group))

    def _describe_others(
        self, snapshot: Snapshot, views: list[GroupView], named: int = MAX_LISTED
    ) -> Notice:
        state = views[0].state
        is_cut_off = len(snapshot.parked if state == "parked" else snapshot.held) >= MAX_READ
        others = len(views) - named
        count = pluralize(others, "more group")
        subject = f"At least {count}" if is_cut_off else count
        subject += " is" if others == 1 else " are"
        if state == "paused":
            command = self._format_command("groups --state held")
            return Notice(f"{subject} paused.", "To list them:", command)
        condition = "halted" if state == "halted" else "waiting for a retry"
        return Notice(f"{subject} {condition}.", "To see why:", self._format_command("errors"))

    def _format_command(self, subcommand: str, name: str = "") -> str:
        return format_command_line(self._name, subcommand, name)


def _check_group_names(queue: PartialQueue, views: Sequence[GroupView]) -> None:
    """Warn if a deploy has changed the group of a failed task, which no process will see soon."""
    groups = {view.name: view.group for view in views if task_registry.is_declared(view.name)}
    for name, group in groups.items():
        # The Tasks framework is optional. Declaring the task has already imported this module.
        from groupqueue.tasks.enqueue_warnings import warn_if_group_changed  # noqa: PLC0415

        with contextlib.suppress(GroupQueueError):  # The report matters more.
            for message in queue.peek(group, limit=1).messages:
                if message.name == name:
                    warn_if_group_changed(name, message.payload)


def _is_retried_after(view: GroupView, moment: datetime.datetime) -> bool:
    is_retrying = view.state == "parked" and bool(view.last_error) and not view.paused_topic
    return is_retrying and view.due_at is not None and view.due_at > moment


def _get_key(view: GroupView) -> tuple[str, ...]:
    """Identify what blocks a group. It stays the same across a message's retries."""
    if view.held_since:
        return view.state, view.group, str(view.held_since)
    return view.state, view.group, view.head_id


def _count_waiting(view: GroupView) -> int:
    """Count a group's messages, except for one that has failed."""
    return view.depth if view.state == "paused" else max(0, view.depth - 1)


def _format_note(text: str) -> str:
    return f" ({excerpt(text)})" if text else ""


def _format_waiting(count: int, noun: str) -> str:
    return f" {pluralize(count, noun)} {'waits' if count == 1 else 'wait'}." if count else ""
