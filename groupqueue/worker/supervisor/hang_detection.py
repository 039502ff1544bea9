"""Kill a worker process that can't enforce a timeout itself, as when a handler holds the GIL."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections import defaultdict
from functools import partial
from traceback import FrameSummary

from groupqueue.worker import blame, log_thread, timeouts, watchdog
from groupqueue.worker.board import DUMP_SIGNAL, Activity, Board, Entry
from groupqueue.worker.supervisor.child_process import ChildProcess

CHECK_SECONDS = 0.5
DUMP_TIMEOUT_SECONDS, DUMP_POLL_SECONDS = 1.0, 0.02
# A responsive process exits within four grace periods, and takes a few seconds to do so.
MAX_GRACE_PERIODS, EXIT_SECONDS = 4, 15.0

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


def kill_if_hung(child: ChildProcess) -> None:
    """Report a process's overdue calls and kill it, unless its watchdog is dealing with them."""
    board, process, now = child.board, child.process, time.monotonic()
    if board is None or process is None or child.hangs or process.poll() is not None:
        return
    # If the supervisor was suspended, so probably was the process, which needs time to catch up.
    if now - child.checked_at > CHECK_SECONDS + watchdog.UNRESPONSIVE_SECONDS / 4:
        child.watched_since = now
    child.checked_at = now
    if now - child.watched_since <= watchdog.UNRESPONSIVE_SECONDS:
        return
    active = [entry for entry in board.read_all() if entry.activity is not Activity.RAN]
    is_silent = now - board.pulsed_at > watchdog.UNRESPONSIVE_SECONDS
    patience = 0 if is_silent else MAX_GRACE_PERIODS * watchdog.GRACE_SECONDS + EXIT_SECONDS
    overdue: defaultdict[tuple[int, float], list[Entry]] = defaultdict(list)
    for entry in active:
        # The watchdog doesn't time preparation.
        seconds = now - max(entry.deadline, child.watched_since)
        if seconds > (0 if entry.activity is Activity.PREPARING else patience):
            overdue[entry.thread, entry.started_at].append(entry)
    # Read again, in case an entry was being written.
    if not overdue or not set(board.read_all()).issuperset(next(iter(overdue.values()))):
        return
    dump = _request_dump(process.pid, board)
    process.kill()
    hangs = []
    for (thread, _), entries in overdue.items():
        queue, frames = child.options.queues[entries[0].queue], _parse_stack(dump, thread)
        error = timeouts.describe(entries, frames)
        next_step = "killed its unresponsive process"
        log_thread.call(partial(timeouts.report, error, queue, entries[0], frames, next_step))
        is_cause = blame.caused_timeout(
            is_sole_message=entries[0].activity is Activity.RUNNING,
            # Another call may hold the GIL. Without a dump, the process was suspended.
            is_delayed=len(active) > 1 or not dump,
            is_isolated=child.options.is_isolated,
        )
        hangs += [(entry, error, is_cause) for entry in entries]
    child.hangs = hangs


def _request_dump(pid: int, board: Board) -> str:
    with contextlib.suppress(OSError):
        os.kill(pid, DUMP_SIGNAL)
    deadline, dump = time.monotonic() + DUMP_TIMEOUT_SECONDS, ""
    while time.monotonic() < deadline:
        time.sleep(DUMP_POLL_SECONDS)
        previous, dump = dump, board.read_dump()
        if dump and dump == previous:
            break
    return dump


def _parse_stack(dump: str, thread: int) -> list[FrameSummary]:
    """Return a thread's stack from the output of faulthandler, outermost frame first."""
    for section in dump.split("\n\n"):
        if re.search(rf"hread 0x0*{thread:x}\b", section):
            frames = _FRAME.findall(section)
            return [FrameSummary(path, int(line), name) for path, line, name in reversed(frames)]
    return []
