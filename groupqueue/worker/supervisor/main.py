"""Start, monitor, restart and stop worker processes.

The supervisor is a single loop, which wakes for OS signals, process exits and reports (see
`process_status`). It controls a process by writing commands to its standard input, one per line:

    drain     Claim nothing more, and exit once the running calls end, within --shutdown-timeout.
    stop      Exit immediately, interrupting the running calls.
    recycle   Drain without that timeout, because the process is being replaced. See `recycler`.
    defer     Keep working, because the process can't be replaced yet.
    reloading The next "drain" is for --reload, and the supervisor has logged its cause.
    reserved  The isolation process has the worker to itself. See `isolation`.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from groupqueue.common.os_signals import handle_signals, is_duplicate_sigterm
from groupqueue.common.system import system
from groupqueue.periodic import describe_schedules
from groupqueue.registry.middleware import get_automatic_middleware
from groupqueue.worker import blame, log_thread
from groupqueue.worker.attempt_table import create_table
from groupqueue.worker.exit_codes import (
    EXIT_CONFIGURATION,
    EXIT_TIMEOUT,
    FINAL_STOP_REASONS,
    RECYCLING,
)
from groupqueue.worker.logs import log_forced_exit
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.supervisor import hang_detection, prometheus_multiprocess
from groupqueue.worker.supervisor.child_process import ChildProcess
from groupqueue.worker.supervisor.health import Health
from groupqueue.worker.supervisor.isolation import Isolation
from groupqueue.worker.supervisor.lease_reaper import Reaper
from groupqueue.worker.supervisor.original_command_line import EntryPoint, import_path
from groupqueue.worker.supervisor.process_logs import (
    ConfigurationWarnings,
    report_death,
    report_exit,
)
from groupqueue.worker.supervisor.process_status import ProcessStatus
from groupqueue.worker.supervisor.recycler import Recycler
from groupqueue.worker.supervisor.spawning import SpawnedProcess, is_shortage, spawn

log = logging.getLogger("groupqueue.worker")

# The restart backoff is reset once a process has run for this long.
HEALTHY_SECONDS = 10.0
# A process that repeatedly exits during startup is unlikely to ever start.
MAX_FAILED_STARTS = 5
BASE_RESTART_SECONDS = 0.1
MAX_RESTART_SECONDS = 10.0
# Extra time after --shutdown-timeout for a process to exit and the reaper to clean up after it.
EXIT_GRACE_SECONDS = 10.0
# How long the supervisor still waits for the reaper once that time has passed.
REAPER_TIMEOUT_SECONDS = 1.0
READ_SIZE_BYTES = 65536


@dataclass(slots=True)
class Summary:
    """Totals across all processes of a worker."""

    processed: int = 0
    failed: int = 0
    restarts: int = 0
    seconds: float = 0.0
    unreported: int = 0
    """The number of processes that exited without reporting their totals."""
    has_permanent_failure: bool = False
    """Whether a process failed permanently."""
    should_reload: bool = False
    """Whether the worker stopped because its code changed."""


class Supervisor:
    """Keeps a worker's processes running until they finish or are stopped."""

    def __init__(self, options: WorkerOptions, entry_point: EntryPoint | None = None) -> None:
        """Initialise the supervisor.

        Each worker process runs `entry_point`, or only `django.setup()` if `entry_point` is None.
        """
        options = replace(
            options,
            schedules=describe_schedules(options.queues),
            terminal=system.find_terminal(),
        )
        self._options = options
        self._entry_point = entry_point
        self._children = [
            ChildProcess(number, self._get_process_options(number))
            for number in range(options.processes)
        ]
        """Shared with the components below. `Recycler` and `Isolation` add and remove children."""
        self.health = Health(self._children)
        self._recycler = Recycler(self._children, start=self._start, send=self._send)
        self._summary = Summary()
        self._reaper = Reaper(options.queues, create_table(options))
        self._isolation = Isolation(
            self._children, options, self._reaper, start=self._start, send=self._send
        )
        self._warnings = ConfigurationWarnings(options.schedules)
        self._commands_sent: list[str] = []
        """The commands that have been broadcast to stop the whole worker."""
        self._exit_at = math.inf
        """The monotonic time by which the worker should have exited."""
        self._first_signal_at: float | None = None
        self._forcing_signal = ""
        """The name of a later signal that forces the exit."""
        self._changed_file: Path | None = None
        self._started_at = 0.0
        # Signals and child exits write to this pipe, so that one select() covers every event.
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe()
        system.unblock_pipe(self._wakeup_write_fd)
        system.unblock_pipe(self._wakeup_read_fd)
        # Create the selector in advance, because file descriptors may run out later.
        self._selector = system.create_pipe_selector()
        self._selector.register(self._wakeup_read_fd, selectors.EVENT_READ)

    def run(self, announce: Callable[[], None]) -> Summary:
        """Run the processes until all have exited, and return their totals.

        `announce` is called once the signal handlers are installed.
        """
        self._started_at = time.monotonic()
        get_automatic_middleware()  # Import it now: later, no file descriptor may be free.
        with (
            handle_signals(self._on_signal, wakeup_fd=self._wakeup_write_fd),
            log_thread.divert_records(is_supervisor=True),
        ):
            try:
                announce()
                for child in self._children:
                    self._process_signals()  # After a stop signal, no more processes start.
                    self._start(child)
                while not all(child.is_done for child in self._children):
                    self._wait_for_events()
                    self._step()
            finally:
                self._stop_all()
                self._wait_for_reaper()
        self._summary.seconds = time.monotonic() - self._started_at
        # A stop signal takes precedence over a reload.
        has_signal = self._first_signal_at is not None
        self._summary.should_reload = self._changed_file is not None and not has_signal
        return self._summary

    def request_reload(self, changed_file: Path) -> None:
        """Drain and stop so that the worker can be reloaded. Thread-safe."""
        self._changed_file = changed_file
        self._wake()

    def broadcast(self, command: str) -> None:
        """Stop the worker: send "drain" or "stop" to all processes, and cancel any restarts."""
        self._commands_sent.append(command)
        self._exit_at = self._get_deadline(command)
        for child in self._children:
            if child.restart_at is not None:
                child.restart_at = None
                child.is_done = True
            self._send(child, command)

    @property
    def _is_stopping(self) -> bool:
        return bool(self._commands_sent)

    # The main loop --------------------------------------------------------------------------

    def _wait_for_events(self) -> None:
        """Sleep until something happens or is due, and read the reports that have arrived."""
        now = time.monotonic()
        wake_at = now + hang_detection.CHECK_SECONDS
        for child in self._children:
            due_at = child.kill_at if child.process else child.restart_at
            if due_at is not None:
                wake_at = min(wake_at, due_at)
        for key, _ in self._selector.select(max(0.0, wake_at - now)):
            reporting_child = key.data  # None for the wake-up pipe.
            if reporting_child is not None:
                self._read_reports(reporting_child)
        with contextlib.suppress(BlockingIOError):
            system.read_pipe(self._wakeup_read_fd, 4096)  # Discard the pending wake-ups.

    def _wake(self) -> None:
        # If the pipe is full, a wake-up is already pending.
        with contextlib.suppress(BlockingIOError):
            os.write(self._wakeup_write_fd, b".")

    def _step(self) -> None:
        self._process_signals()
        for child in self._children:
            self._check_process(child)
        child_pids = [child.process.pid for child in self._children if child.process]
        system.reap_orphans(child_pids)
        if not self._is_stopping:
            self._recycler.step()
            self._isolation.step()

    def _check_process(self, child: ChildProcess) -> None:
        """Kill, restart or clean up after a process, if any of that is due."""
        # The platform may kill a worker that is slow to stop, which must not count as a crash of
        # its messages. Record that on every pass, as a call may just have started. A process that
        # was already dead when the worker was asked to stop has really crashed.
        if self._is_stopping and _is_alive(child):
            self._reaper.record_ending(child, blame.STOPPING)

        _kill_after_deadline(child)
        hang_detection.kill_if_hung(child)
        if child.restart_at is not None and time.monotonic() >= child.restart_at:
            self._start(child)

        if child.process is None or child.is_done:
            return
        code = child.process.poll()
        if code is not None:
            self._close(child, child.process)
            _carry_over_counts(child)
            self._handle_exit(child, code)

    # Signals and commands -------------------------------------------------------------------

    def _on_signal(self, number: int, *_: object) -> None:
        """Only record the signal, because it may have interrupted a write to a child."""
        name, now = signal.Signals(number).name, time.monotonic()
        if self._first_signal_at is None:
            self._first_signal_at = now
        elif name == "SIGTERM":
            is_duplicate = is_duplicate_sigterm(now - self._first_signal_at)
            if not (is_duplicate or self._options.ignore_repeated_sigterm):
                self._forcing_signal = name
        elif name != "SIGHUP":  # A closing terminal sends it twice, and systemd after SIGTERM.
            self._forcing_signal = name
        self._wake()

    def _process_signals(self) -> None:
        """Drain on a code change or on the first OS signal. Stop immediately on a second signal."""
        # Draining has a time limit, which would end a debugging session.
        is_debugging = any(_is_debugging(child) for child in self._children)
        should_reload = self._changed_file is not None and not is_debugging
        forcing_signal = self._forcing_signal  # Read first, so that "stop" never precedes "drain".
        has_signal = self._first_signal_at is not None
        should_drain = has_signal or should_reload
        if should_drain and "drain" not in self._commands_sent:
            if not has_signal:
                self._announce_reload()
            self.broadcast("drain")
        if forcing_signal and "stop" not in self._commands_sent:
            self.broadcast("stop")
            log_forced_exit("Worker", forcing_signal)

    def _announce_reload(self) -> None:
        """Log the cause once, in place of each process's record of a shutdown."""
        fields = {"action": "worker_stopping", "reason": "asked to"}
        log.info("%s changed; reloading", self._changed_file, extra=fields)
        for child in self._children:
            self._send(child, "reloading")

    def _send(self, child: ChildProcess, line: str) -> None:
        """Write a line to a running process. "drain" and "stop" also set a time to kill it."""
        process = child.process
        if process is None or process.stdin is None or process.poll() is not None:
            return
        if line in ("drain", "stop"):
            deadline = self._get_deadline(line)
            if child.kill_at is None or deadline < child.kill_at:
                child.kill_at = deadline
        with _ignore_broken_pipe():
            process.stdin.write(line.encode() + b"\n")
            process.stdin.flush()

    def _get_deadline(self, command: str) -> float:
        """Return the monotonic time by which a process must have obeyed "drain" or "stop"."""
        timeout = self._options.shutdown_timeout if command == "drain" else 0.0
        return time.monotonic() + timeout + EXIT_GRACE_SECONDS

    # Starting processes ---------------------------------------------------------------------

    def _get_process_options(self, number: int) -> WorkerOptions:
        """Return the options for one process, with its share of --max-messages."""
        total = self._options.max_messages
        if total is None:
            return self._options
        share, remainder = divmod(total, self._options.processes)
        if number < remainder:
            share += 1
        return replace(self._options, max_messages=share)

    def _start(self, child: ChildProcess) -> None:
        """Start a process for a child, or mark the child as done if it must not run."""
        if child.options.max_messages == 0 or self._is_stopping:
            child.is_done = True
            return
        holder = self._isolation.holder
        if holder is not None and holder is not child:
            # The isolation process has reserved the worker. The child is started after that.
            child.is_done = True
            child.is_suspended = True
            child.restart_at = None
            return

        child.entry_point = self._choose_entry_point(child)
        try:
            spawned = spawn(child.entry_point, self._wake)
        except (OSError, RuntimeError) as error:
            self._handle_spawn_error(child, error)
            return
        child.attach(spawned)
        self._selector.register(spawned.report_read_fd, selectors.EVENT_READ, child)
        self._send_startup_parameters(child, spawned)

    def _choose_entry_point(self, child: ChildProcess) -> EntryPoint | None:
        """Return the project's script, or None to make the process only call `django.setup()`."""
        # The script may not be able to run twice (if it binds a port, say), so skip it after every
        # other failed start.
        if self._entry_point and child.consecutive_failed_starts % 2 == 1:
            log.warning(
                "Worker process failed to start via %s; trying again with django.setup() instead",
                self._entry_point,
                extra={"action": "entry_point_left_out"},
            )
            return None
        return self._entry_point

    def _send_startup_parameters(self, child: ChildProcess, spawned: SpawnedProcess) -> None:
        """Send the two lines that `groupqueue.worker.child` reads before any command."""
        startup = {
            "path": import_path(),
            "report_to": spawned.inherited_report,
            "board": spawned.inherited_scoreboard,  # Processes of other releases expect this key.
            "program": asdict(child.entry_point) if child.entry_point else None,
            "schedules": child.options.schedules,
        }
        self._send(child, json.dumps(startup))
        self._send(child, self._with_time_left(child.options).to_json())

    def _with_time_left(self, options: WorkerOptions) -> WorkerOptions:
        """Deduct the elapsed time from --max-seconds, so that a restart doesn't reset it."""
        if options.max_seconds is None:
            return options
        remaining = options.max_seconds - (time.monotonic() - self._started_at)
        return replace(options, max_seconds=max(0.001, remaining))

    def _handle_spawn_error(self, child: ChildProcess, error: OSError | RuntimeError) -> None:
        """Try again later. Only a shortage of resources is retried without a limit."""
        if not is_shortage(error):  # For example, a deploy has deleted the interpreter.
            child.consecutive_failed_starts += 1
            if child.consecutive_failed_starts > MAX_FAILED_STARTS:
                self._give_up(child, lambda text, fields: report_death(text, error, extra=fields))
                return
        child.consecutive_crashes += 1
        delay = _restart_delay_seconds(child.consecutive_crashes)
        child.restart_at = time.monotonic() + delay
        log.error(
            "Could not start a worker process; trying again: %s",
            error,
            extra={"action": "start_failed", "pause_seconds": delay},
        )

    # Reports --------------------------------------------------------------------------------

    def _read_reports(self, child: ChildProcess) -> None:
        """Read the pending status reports of a process."""
        if child.report_fd is None:
            return
        # Don't wait for EOF, because a handler's subprocess may have inherited the write end.
        with contextlib.suppress(BlockingIOError):
            while chunk := system.read_pipe(child.report_fd, READ_SIZE_BYTES):
                lines = (child.partial_line + chunk).split(b"\n")
                child.partial_line = lines.pop()
                child.reported_at = time.monotonic()
                for line in lines:
                    self._handle_report(child, json.loads(line))
            # Only reached at EOF, after which the pipe would be reported as readable forever.
            self._unregister(child.report_fd)

    def _handle_report(self, child: ChildProcess, report: Mapping[str, Any]) -> None:
        """Act on a report of an event. Any other report updates the process's status."""
        if "work" in report:
            queue, topic, stats = report["work"]
            self.health.add_metrics(queue, topic, stats)
        elif "quarantined" in report:
            self._isolation.requests += report["quarantined"]
        elif "initial_bytes" in report:
            self._recycler.warn_about_initial_memory(report["initial_bytes"])
        elif "topics" in report:
            self._warnings.compare_handlers(set(report["topics"]))
        elif "schedule" in report:
            topic, description = report["schedule"]
            self._warnings.warn_about_schedule(topic, description)
        elif "code_changed" in report:
            self.request_reload(Path(report["code_changed"]))
        elif "reconnects" in report:
            alias, fix = report["reconnects"]
            self._warnings.warn_about_reconnects(alias, fix)
        else:
            child.status.update(report)

    def _unregister(self, report_fd: int) -> None:
        with contextlib.suppress(KeyError):  # It may have been unregistered at EOF.
            self._selector.unregister(report_fd)

    # Exits ----------------------------------------------------------------------------------

    def _close(self, child: ChildProcess, process: subprocess.Popen[bytes]) -> None:
        """Read the final reports of an exited process and clean up after it."""
        if process.stdin is not None:
            with _ignore_broken_pipe():
                process.stdin.close()
        if child.report_fd is not None:
            self._read_reports(child)
            self._unregister(child.report_fd)
            os.close(child.report_fd)
        if _is_debugging(child):
            system.restore_terminal()
        if _may_have_left_leases(child.status, process.returncode):
            self._reaper.reap(child)  # This closes the scoreboard.
        elif child.scoreboard is not None:
            child.scoreboard.close()
        prometheus_multiprocess.clean_up_process(process.pid)
        child.process = None
        child.report_fd = None
        child.scoreboard = None

        self._summary.processed += child.status.processed
        self._summary.failed += child.status.failed
        if child.status.has_started and not child.status.has_stopped:
            self._summary.unreported += 1

    def _handle_exit(self, child: ChildProcess, code: int) -> None:
        """Decide whether to restart a process that has exited."""
        has_finished = code == 0 and child.status.stop_reason in FINAL_STOP_REASONS
        # A configuration error proves nothing if the project's script was skipped, because the
        # script may be what configures Django.
        was_script_skipped = child.entry_point is not self._entry_point
        is_misconfigured = code == EXIT_CONFIGURATION and not was_script_skipped

        if has_finished or self._is_stopping:
            child.is_done = True
        elif child.is_retiring or child.status.stop_reason == RECYCLING:
            self._finish_recycling(child, code)
        elif child.is_suspended:
            child.is_done = True  # Until the isolation process no longer reserves the worker.
        elif child.options.max_messages == 0:  # Nothing remains of its share.
            child.is_done = True
            text = (
                "Worker process died (%s); not restarting it because it had already claimed its"
                " share of the --max-messages limit"
            )
            report_exit(child, code, text, {"action": "process_not_replaced"})
        elif is_misconfigured:
            self._give_up(child, partial(report_exit, child, code))
        else:
            self._schedule_restart(child, code)

    def _finish_recycling(self, child: ChildProcess, code: int) -> None:
        child.is_retiring = True  # It may have drained without waiting for its turn.
        child.is_done = True
        child.is_suspended = False  # Only its replacement may be resumed after a reservation.
        if not _has_exited_cleanly(child.status, code):
            text = "Worker process died (%s) while it was being replaced"
            report_exit(child, code, text, {"action": "retiring_process_died"})
        self._recycler.replace(child)

    def _schedule_restart(self, child: ChildProcess, code: int) -> None:
        """Restart a process after a delay, unless it keeps failing to start."""
        if _should_reset_backoff(child, code):
            child.consecutive_crashes = 0
        child.consecutive_crashes += 1
        if child.consecutive_failed_starts > MAX_FAILED_STARTS:
            self._give_up(child, partial(report_exit, child, code))
            return
        delay = _restart_delay_seconds(child.consecutive_crashes)
        child.restart_at = time.monotonic() + delay
        child.is_replacement = False  # Its next start is no longer part of routine recycling.
        self._summary.restarts += 1

        fields = {"action": "process_replaced", "exit_code": code, "pause_seconds": delay}
        reason = child.status.stop_reason
        if code == 0 and reason in ("SIGTERM", "SIGHUP"):
            log.info("Worker process exited on %s; restarting it", reason, extra=fields)
        else:
            report_exit(child, code, "Worker process died (%s); restarting it", fields)

    def _give_up(self, child: ChildProcess, report: Callable[[str, dict[str, str]], None]) -> None:
        """Stop starting a child. `report` logs a text, with the cause in its placeholder."""
        child.is_done = True
        child.restart_at = None
        if child.options.is_isolated:
            # The other processes keep working, and will request an isolation process again.
            report("Could not start the isolation process (%s)", {"action": "start_failed"})
            return
        text = "Worker process failed permanently (%s); shutting down"
        report(text, {"action": "process_given_up"})
        self._summary.has_permanent_failure = True
        if not self._is_stopping:
            self.broadcast("drain")

    def _stop_all(self) -> None:
        """Stop all remaining processes, even if the supervisor is exiting on an error."""
        deadline = self._get_deadline("drain")
        for child in self._children:
            if child.process is None:
                continue
            self._send(child, "drain")
            try:
                child.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                child.process.kill()
                child.process.wait()
            self._close(child, child.process)

    def _wait_for_reaper(self) -> None:
        """Give the reaper what is left of the grace period to release the last leases."""
        seconds_until_exit = max(0, self._exit_at - time.monotonic())
        grace_seconds = min(EXIT_GRACE_SECONDS, seconds_until_exit)
        self._reaper.wait(grace_seconds + REAPER_TIMEOUT_SECONDS)


@contextlib.contextmanager
def _ignore_broken_pipe() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if not system.is_broken_pipe(error):
            raise


def _is_debugging(child: ChildProcess) -> bool:
    return child.process is not None and child.status.is_debugging


def _is_alive(child: ChildProcess) -> bool:
    if child.process is None or system.is_killed(child.process.pid):
        return False
    return child.process.poll() is None


def _kill_after_deadline(child: ChildProcess) -> None:
    """Kill a process that hasn't exited in time, as when a handler is holding the GIL."""
    if child.kill_at is None or time.monotonic() < child.kill_at:
        return
    child.kill_at = None
    if child.process is not None and child.process.poll() is None:
        report_death(
            "Worker process did not exit in time; killing it. Its messages will be redelivered",
            extra={"action": "process_killed", "pid": child.process.pid},
        )
        child.process.kill()


def _has_exited_cleanly(status: ProcessStatus, code: int) -> bool:
    # The exit code isn't enough, because a handler may call os._exit(0).
    return code == 0 and status.has_stopped


def _may_have_left_leases(status: ProcessStatus, code: int) -> bool:
    if status.forced_exit is not None:
        return True
    if not status.worker_id:  # The process exited before it could claim anything.
        return False
    return not _has_exited_cleanly(status, code)


def _carry_over_counts(child: ChildProcess) -> None:
    """Update the counts that an exited process passes on to the process that follows it."""
    if child.status.has_started:
        child.consecutive_failed_starts = 0
    else:
        child.consecutive_failed_starts += 1
    if child.status.messages_left is not None:
        child.options = replace(child.options, max_messages=child.status.messages_left)


def _should_reset_backoff(child: ChildProcess, code: int) -> bool:
    """Return whether an exit is no sign of a crash loop, so that the restart should be quick."""
    was_healthy = time.monotonic() - child.started_at >= HEALTHY_SECONDS
    has_timed_out = code == EXIT_TIMEOUT or bool(child.hangs)
    # The isolation process runs the messages that are suspected of causing crashes.
    is_expected = child.options.is_isolated and child.status.has_started
    return was_healthy or has_timed_out or is_expected


def _restart_delay_seconds(consecutive_crashes: int) -> float:
    doublings = min(consecutive_crashes, 60)  # An unlimited exponent would overflow.
    return min(BASE_RESTART_SECONDS * 2.0**doublings, MAX_RESTART_SECONDS)
