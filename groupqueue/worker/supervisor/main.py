"""How the processes of a worker are started, watched, replaced and stopped."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from groupqueue.worker import child
from groupqueue.worker.exit_codes import EXIT_CONFIGURATION, EXIT_OVERDUE, FINISHED
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.os_signals import handle_signals
from groupqueue.worker.supervisor.entry_point import EntryPoint, import_path
from groupqueue.worker.supervisor.health import Health
from groupqueue.worker.supervisor.process_slot import ProcessSlot
from groupqueue.worker.supervisor.reaper import Reaper

log = logging.getLogger("groupqueue.worker")

# A process that lives this long has started well; its next death begins a new count.
HEALTHY_SECONDS = 10.0
# A process that dies before it could claim anything will hardly ever start.
FAILED_STARTS_TOLERATED = 5
FIRST_RESTART_SECONDS, LONGEST_RESTART_SECONDS = 0.1, 10.0
# What a child needs beyond --shutdown-timeout to hand its leases back.
EXIT_GRACE_SECONDS = 10.0
# What the supervisor itself needs beyond its processes to end the leases of a dead one.
BURIAL_SECONDS = 1.0
MOST_REPORT_BYTES = 65536


@dataclass(slots=True)
class Summary:
    """What the worker did, over all its processes."""

    processed: int = 0
    failed: int = 0
    restarts: int = 0
    seconds: float = 0.0
    untold: int = 0
    """How many processes ended without telling their figures, which are missing here."""
    gave_up: bool = False
    """Whether a process died for good."""
    should_reload: bool = False
    """Whether it ended because its code has changed."""


class Supervisor:
    """Keeps a worker's processes running until they finish or are told to."""

    def __init__(self, options: WorkerOptions, entry_point: EntryPoint | None = None) -> None:
        """`entry_point` is the program that sets a process up; without it Django is started."""
        self._options = options
        self._entry_point = entry_point
        self._slots = [
            ProcessSlot(number, self._share(number)) for number in range(options.processes)
        ]
        self.health = Health(self._slots)
        self._summary = Summary()
        self._burials = Reaper(options.queues)
        self._orders_given: list[str] = []
        self._kill_at: float | None = None
        """When processes that were told to leave have had time enough, monotonic."""
        self._signals_seen = 0
        self._has_code_changed = False
        self._began_at = 0.0
        # Signals and dying children write here, so that one wait covers everything.
        self._bell, self._ring = os.pipe()
        os.set_blocking(self._ring, False)
        os.set_blocking(self._bell, False)
        # Made once: later there may be no file descriptor left for it.
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._bell, selectors.EVENT_READ)

    def run(self, announce: Callable[[], None]) -> Summary:
        """Run the processes; return when the last one has left.

        `announce` tells people of the start, once signals are heeded.
        """
        self._began_at = time.monotonic()
        with handle_signals(self._note_signal, wakes=self._ring):
            try:
                announce()
                for slot in self._slots:
                    self._heed_signals()
                    self._start(slot)
                while not all(slot.is_done for slot in self._slots):
                    self._wait()
                    self._heed_signals()
                    self._kill_if_late()
                    for slot in self._slots:
                        self._look_after(slot)
            finally:
                self._end_all()
                self._burials.wait(BURIAL_SECONDS)
        self._summary.seconds = time.monotonic() - self._began_at
        # Who has pressed Ctrl-C meanwhile wants it to end.
        self._summary.should_reload = self._has_code_changed and not self._signals_seen
        return self._summary

    def request_reload(self) -> None:
        """Drain and end, to be started anew; may be called from any thread."""
        self._has_code_changed = True
        self._ring_bell()

    def order(self, order: str) -> None:
        """Tell all processes to "drain" or to "stop" (hand back and leave at once)."""
        self._orders_given.append(order)
        patience = self._options.shutdown_timeout if order == "drain" else 0.0
        self._kill_at = time.monotonic() + patience + EXIT_GRACE_SECONDS
        for slot in self._slots:
            if slot.restart_at is not None:
                slot.restart_at, slot.is_done = None, True
            self._tell(slot, order)

    def _note_signal(self, *_: object) -> None:
        # Only noted here: a signal may come in the middle of a write to a child.
        self._signals_seen += 1
        self._ring_bell()

    def _heed_signals(self) -> None:
        """Drain on changed code and the first SIGTERM or SIGINT, hand back on the second."""
        wanted = ("drain", "stop")[: max(self._signals_seen, self._has_code_changed)]
        for order in wanted:
            if order not in self._orders_given:
                self.order(order)

    def _share(self, number: int) -> WorkerOptions:
        """Return a process's options: --max-messages is shared out among all."""
        total = self._options.max_messages
        if total is None:
            return self._options
        share, rest = divmod(total, self._options.processes)
        return replace(self._options, max_messages=share + (number < rest))

    def _with_time_left(self, options: WorkerOptions) -> WorkerOptions:
        """A process that is replaced does not start the clock of --max-seconds anew."""
        if options.max_seconds is None:
            return options
        left = options.max_seconds - (time.monotonic() - self._began_at)
        return replace(options, max_seconds=max(0.001, left))

    def _start(self, slot: ProcessSlot) -> None:
        if slot.options.max_messages == 0 or self._orders_given:
            slot.is_done = True
            return
        # A program that cannot run twice, as it takes a port for example, costs every second try.
        slot.entry_point = None if slot.failed_starts_in_a_row % 2 else self._entry_point
        if self._entry_point and not slot.entry_point:
            log.warning(
                "a worker process did not start by %s; the next one only starts Django",
                self._entry_point,
                extra={"action": "entry_point_left_out"},
            )
        try:
            slot.process, slot.report, report_to = _start_child(slot.entry_point, self._ring_bell)
        except (OSError, RuntimeError) as error:
            self._start_later(slot, error)
            return
        self._selector.register(slot.report, selectors.EVENT_READ, slot)
        slot.status, slot.unread = {}, b""
        slot.started_at, slot.restart_at = time.monotonic(), None
        start = {"path": import_path(), "report_to": report_to, "program": None}
        if program := slot.entry_point:
            start["program"] = {
                "kind": program.kind,
                "target": program.target,
                "arguments": program.arguments,
            }
        self._tell(slot, json.dumps(start))
        self._tell(slot, self._with_time_left(slot.options).to_json())

    def _start_later(self, slot: ProcessSlot, error: Exception) -> None:
        """The system has no process, thread, memory or file left, for an unknown time."""
        slot.deaths_in_a_row += 1
        pause = _pause_seconds(slot.deaths_in_a_row)
        slot.restart_at = time.monotonic() + pause
        log.error(
            "a worker process cannot be started; trying again: %s",
            error,
            extra={"action": "start_failed", "pause_seconds": pause},
        )

    def _ring_bell(self) -> None:
        # A full pipe rings already.
        with contextlib.suppress(BlockingIOError):
            os.write(self._ring, b".")

    def _tell(self, slot: ProcessSlot, line: str) -> None:
        process = slot.process
        if process is None or process.stdin is None or process.poll() is not None:
            return
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(line.encode() + b"\n")
            process.stdin.flush()

    def _wait(self) -> None:
        moments = [slot.restart_at for slot in self._slots] + [self._kill_at]
        nearest = min((moment for moment in moments if moment is not None), default=None)
        timeout = None if nearest is None else max(0.0, nearest - time.monotonic())
        for key, _ in self._selector.select(timeout):
            if key.data is not None:
                self._hear(key.data)
        with contextlib.suppress(BlockingIOError):
            os.read(self._bell, 4096)

    def _hear(self, slot: ProcessSlot) -> None:
        """Take in what a process has reported since."""
        if slot.report is None:
            return
        # Programs that handlers started may have inherited the other end: they are not waited for.
        with contextlib.suppress(BlockingIOError):
            while chunk := os.read(slot.report, MOST_REPORT_BYTES):
                *lines, slot.unread = (slot.unread + chunk).split(b"\n")
                slot.heard_at = time.monotonic()
                for line in lines:
                    facts = json.loads(line)
                    if "work" in facts:
                        self.health.add_metrics(*facts["work"])
                    else:
                        slot.status |= facts
            # Closed at the other end, it would be ready to be read for ever.
            self._listen_no_more(slot.report)

    def _listen_no_more(self, report: int) -> None:
        with contextlib.suppress(KeyError):
            self._selector.unregister(report)

    def _kill_if_late(self) -> None:
        """End processes that cannot leave: stopped, or with a handler that blocks all threads."""
        if self._kill_at is None or time.monotonic() < self._kill_at:
            return
        self._kill_at = None
        for slot in self._slots:
            if slot.process is not None and slot.process.poll() is None:
                log.error(
                    "a worker process does not leave; it is killed, and its messages are"
                    " delivered again",
                    extra={"action": "process_killed", "pid": slot.process.pid},
                )
                slot.process.kill()

    def _look_after(self, slot: ProcessSlot) -> None:
        if slot.restart_at is not None and time.monotonic() >= slot.restart_at:
            self._start(slot)
        if slot.process is None or slot.is_done or slot.process.poll() is None:
            return
        code = slot.process.returncode
        self._close(slot)
        slot.failed_starts_in_a_row = (
            0 if "started" in slot.status else slot.failed_starts_in_a_row + 1
        )
        left = slot.status.get("claims_left", slot.options.max_messages)
        slot.options = replace(slot.options, max_messages=left)
        has_finished = code == 0 and slot.status.get("reason") in FINISHED
        if has_finished or self._orders_given:
            slot.is_done = True
        elif left == 0:
            slot.is_done = True
            log.error(
                "a worker process died (%s); nothing of its share of --max-messages is left",
                _died_how(slot, code),
                extra={"action": "process_not_replaced", "exit_code": code},
            )
        elif code == EXIT_CONFIGURATION and slot.entry_point is self._entry_point:
            self._give_up(slot, code)
        else:
            self._replace(slot, code)

    def _replace(self, slot: ProcessSlot, code: int) -> None:
        lived_seconds = time.monotonic() - slot.started_at
        if lived_seconds >= HEALTHY_SECONDS or code == EXIT_OVERDUE:
            slot.deaths_in_a_row = 0
        slot.deaths_in_a_row += 1
        if slot.failed_starts_in_a_row > FAILED_STARTS_TOLERATED:
            self._give_up(slot, code)
            return
        pause = _pause_seconds(slot.deaths_in_a_row)
        slot.restart_at = time.monotonic() + pause
        self._summary.restarts += 1
        fields = {"action": "process_replaced", "exit_code": code, "pause_seconds": pause}
        if code == 0 and slot.status.get("reason") == "SIGTERM":
            log.info("a worker process left on a SIGTERM of its own; it is replaced", extra=fields)
            return
        how = _died_how(slot, code)
        log.error("a worker process died (%s); it is replaced", how, extra=fields)

    def _give_up(self, slot: ProcessSlot, code: int) -> None:
        log.error(
            "a worker process died for good (%s); the worker drains and ends",
            _died_how(slot, code),
            extra={"action": "process_given_up", "exit_code": code},
        )
        slot.is_done = True
        self._summary.gave_up = True
        if not self._orders_given:
            self.order("drain")

    def _close(self, slot: ProcessSlot) -> None:
        """Let go of a process that has ended, and take in the last of what it told."""
        if slot.process is not None and slot.process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                slot.process.stdin.close()
        if slot.report is not None:
            self._hear(slot)
            self._listen_no_more(slot.report)
            os.close(slot.report)
        has_left = (
            slot.process is not None and slot.process.returncode == 0 and "reason" in slot.status
        )
        if not has_left and "worker_id" in slot.status:
            self._burials.begin(slot.status["worker_id"], slot.status.get("shards", {}))
        slot.process = slot.report = None
        self._summary.processed += slot.status.get("processed", 0)
        self._summary.failed += slot.status.get("failed", 0)
        self._summary.untold += "started" in slot.status and "processed" not in slot.status

    def _end_all(self) -> None:
        """Leave no process behind, whatever ended the supervisor."""
        deadline = time.monotonic() + self._options.shutdown_timeout + EXIT_GRACE_SECONDS
        for slot in self._slots:
            if slot.process is None:
                continue
            self._tell(slot, "drain")
            try:
                slot.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                slot.process.kill()
                slot.process.wait()
            self._close(slot)


def _start_child(
    entry_point: EntryPoint | None, on_ended: Callable[[], None]
) -> tuple[subprocess.Popen[bytes], int, int]:
    """Start a process; return it, where to read its reports, and where it writes them.

    `on_ended` is called from another thread. Raises OSError or RuntimeError when the
    system cannot have one more process or thread, or has no memory or file for it.
    """
    flags, directory = _interpreter_flags(), None
    if entry_point:
        flags = entry_point.interpreter_options
        directory = entry_point.directory if os.path.isdir(entry_point.directory) else None
    with contextlib.ExitStack() as undo:
        reading, writing = os.pipe()
        undo.callback(os.close, reading)
        os.set_blocking(reading, False)
        # Ctrl-C goes to all processes: a new one inherits that it waits until it is handled.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            process = undo.enter_context(
                subprocess.Popen(
                    [sys.executable, *flags, child.__file__],
                    stdin=subprocess.PIPE,
                    pass_fds=(writing,),
                    cwd=directory,
                )
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            os.close(writing)
        undo.callback(process.kill)

        def wait() -> None:
            process.wait()
            on_ended()

        threading.Thread(target=wait, daemon=True).start()
        undo.pop_all()
    return process, reading, writing


def _pause_seconds(deaths_in_a_row: int) -> float:
    return min(FIRST_RESTART_SECONDS * 2.0 ** min(deaths_in_a_row, 60), LONGEST_RESTART_SECONDS)


def _interpreter_flags() -> Sequence[str]:
    """Return the options that this interpreter was started with, for its children."""
    warnings = [f"-W{option}" for option in sys.warnoptions]
    return warnings + [
        f"-X{name}" if value is True else f"-X{name}={value}"
        for name, value in sys._xoptions.items()
    ]


def _died_how(slot: ProcessSlot, code: int) -> str:
    if code < 0:
        return f"signal {signal.Signals(-code).name}"
    reason = slot.status.get("reason")
    return f"exit code {code}, {reason}" if reason else f"exit code {code}"
