"""Kill a worker process that can't enforce a timeout itself, as when a handler holds the GIL."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from functools import partial
from traceback import FrameSummary

from groupqueue.common.system import system
from groupqueue.worker import blame, log_thread, timeouts, watchdog
from groupqueue.worker.scoreboard import Activity, Entry, Scoreboard
from groupqueue.worker.supervisor.child_process import ChildProcess, Hang

CHECK_SECONDS = 0.5
DUMP_TIMEOUT_SECONDS = 1.0
DUMP_POLL_SECONDS = 0.02
# After a timeout, a responsive process begins to exit within this many of the watchdog's grace
# periods, and then needs up to EXIT_SECONDS.
MAX_GRACE_PERIODS = 4
EXIT_SECONDS = 15.0

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


def kill_if_hung(child: ChildProcess) -> None:
    """Report a process's overdue calls and kill it, unless its watchdog is dealing with them."""
    scoreboard = child.scoreboard
    process = child.process
    now = time.monotonic()
    if scoreboard is None or process is None:
        return
    if child.hangs or process.poll() is not None:  # It has already been killed, or has exited.
        return
    _record_check(child, now)
    if now - child.watched_since <= watchdog.UNRESPONSIVE_SECONDS:
        return  # It is too early to tell whether the process is responsive.

    active = [entry for entry in scoreboard.read_all() if entry.activity is not Activity.RAN]
    is_silent = now - scoreboard.pulsed_at > watchdog.UNRESPONSIVE_SECONDS
    overdue_calls = _find_overdue_calls(active, child.watched_since, now, is_silent=is_silent)
    if not overdue_calls:
        return
    # The scoreboard has no lock, so an entry may have been half written. Read it again:
    # one overdue call whose entries are unchanged is enough to justify the kill.
    if not set(overdue_calls[0]).issubset(scoreboard.read_all()):
        return

    dump = _request_dump(process.pid, scoreboard)
    process.kill()
    # An overdue call may be innocent: another active call may have held the GIL, and a process
    # that writes no dump was suspended.
    is_delayed = len(active) > 1 or not dump
    hangs = []
    for entries in overdue_calls:
        hangs += _report_call(child, entries, dump, is_delayed=is_delayed)
    child.hangs = hangs


def _record_check(child: ChildProcess, now: float) -> None:
    """Record the time of this check. If the check is late, start watching the process again."""
    # If the supervisor was suspended, so probably was the process, which needs time to catch up.
    tolerance_seconds = watchdog.UNRESPONSIVE_SECONDS / 4
    if now - child.checked_at > CHECK_SECONDS + tolerance_seconds:
        child.watched_since = now
    child.checked_at = now


def _find_overdue_calls(
    active: list[Entry], watched_since: float, now: float, *, is_silent: bool
) -> list[list[Entry]]:
    """Return the entries of each overdue call that the process's own watchdog won't end."""
    entries_by_call: defaultdict[tuple[int, float], list[Entry]] = defaultdict(list)
    for entry in active:
        # The watchdog can't run in a silent process, and it doesn't time preparation.
        if is_silent or entry.activity is Activity.PREPARING:
            allowed_seconds = 0.0
        else:
            allowed_seconds = MAX_GRACE_PERIODS * watchdog.GRACE_SECONDS + EXIT_SECONDS
        # Before `watched_since`, the process may have been suspended.
        overdue_seconds = now - max(entry.deadline, watched_since)
        if overdue_seconds > allowed_seconds:
            # The leases of one call have the same thread and start time.
            entries_by_call[entry.thread, entry.started_at].append(entry)
    return list(entries_by_call.values())


def _report_call(
    child: ChildProcess, entries: list[Entry], dump: str, *, is_delayed: bool
) -> list[Hang]:
    """Log the timeout of one call, and return what the reaper must store for its leases."""
    first = entries[0]
    queue = child.options.queues[first.queue]
    frames = _parse_stack(dump, first.thread)
    error = timeouts.describe(entries, frames)
    next_step = "killed its unresponsive process"
    log_thread.call(partial(timeouts.report, error, queue, first, frames, next_step))
    is_cause = blame.caused_timeout(
        is_sole_message=first.activity is Activity.RUNNING,
        is_delayed=is_delayed,
        is_isolated=child.options.is_isolated,
    )
    return [Hang(entry, error, is_cause) for entry in entries]


def _request_dump(pid: int, scoreboard: Scoreboard) -> str:
    """Return the stacks of a process's threads, or "" if it doesn't write them in time."""
    if not system.request_stack_dump(pid):
        return ""
    deadline = time.monotonic() + DUMP_TIMEOUT_SECONDS
    dump = ""
    while time.monotonic() < deadline:
        time.sleep(DUMP_POLL_SECONDS)
        previous = dump
        dump = scoreboard.read_dump()
        if dump and dump == previous:  # A dump has no end marker, but it has stopped growing.
            break
    return dump


def _parse_stack(dump: str, thread: int) -> list[FrameSummary]:
    """Return a thread's stack from the output of faulthandler, outermost frame first."""
    for section in dump.split("\n\n"):
        # A section begins with "Thread 0x00007f…" or "Current thread 0x00007f…".
        if re.search(rf"[Tt]hread 0x0*{thread:x}\b", section):
            frames = _FRAME.findall(section)
            return [FrameSummary(path, int(line), name) for path, line, name in reversed(frames)]
    return []
