"""Start, monitor, restart and stop worker processes.

Forking after Django starts would share sockets and locks. `multiprocessing`'s spawn method
reimports the main module, and orphans children if the parent is killed. The supervisor instead
starts subprocesses, and communicates through the board and two pipes, which close if it dies.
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
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace

from groupqueue import integrations
from groupqueue.handlers import registered
from groupqueue.periodic import DIFFERING_HINT, describe_schedules
from groupqueue.worker import blame, debugging, log_thread, subprocesses
from groupqueue.worker import child as child_main
from groupqueue.worker.board import Board
from groupqueue.worker.exit_codes import EXIT_CONFIGURATION, EXIT_TIMEOUT, FINAL_STOP_REASONS
from groupqueue.worker.logs import describe_stop_reason
from groupqueue.worker.options import WorkerOptions
from groupqueue.worker.os_signals import handle_signals
from groupqueue.worker.supervisor import hang_detection, prometheus_multiprocess
from groupqueue.worker.supervisor.child_process import ChildProcess
from groupqueue.worker.supervisor.health import Health
from groupqueue.worker.supervisor.isolation import Isolation
from groupqueue.worker.supervisor.lease_reaper import Reaper
from groupqueue.worker.supervisor.original_command_line import (
    EntryPoint,
    get_startup_environment,
    import_path,
)
from groupqueue.worker.supervisor.recycler import Recycler

log = logging.getLogger("groupqueue.worker")

# The restart backoff is reset once a process has run for this long.
HEALTHY_SECONDS = 10.0
# A process that repeatedly exits during startup is unlikely to ever start.
MAX_FAILED_STARTS = 5
BASE_RESTART_SECONDS, MAX_RESTART_SECONDS = 0.1, 10.0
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
            terminal=debugging.find_terminal(),
        )
        self._options = options
        self._entry_point = entry_point
        self._children = [
            ChildProcess(number, self._get_process_options(number))
            for number in range(options.processes)
        ]
        self.health = Health(self._children)
        self._recycler = Recycler(self._children, start=self._start, send=self._send)
        self._summary = Summary()
        self._reaper = Reaper(options.queues)
        self._isolation = Isolation(
            self._children, options, self._reaper, start=self._start, send=self._send
        )
        self._commands_sent: list[str] = []
        self._exit_at = math.inf
        """The monotonic time by which the worker should have exited."""
        self._reconnect_warnings: set[tuple[str, str]] = set()
        self._mismatched_topics: set[str] = set()
        self._mismatched_schedules: set[str] = set()
        self._signals_seen = 0
        self._has_code_changed = False
        self._started_at = 0.0
        # Signals and child exits write to this pipe, so that one select() covers every event.
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe()
        os.set_blocking(self._wakeup_write_fd, False)
        os.set_blocking(self._wakeup_read_fd, False)
        # Create it now, because file descriptors may run out later.
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wakeup_read_fd, selectors.EVENT_READ)

    def run(self, announce: Callable[[], None]) -> Summary:
        """Run the processes until all have exited, and return their totals.

        `announce` is called once the signal handlers are installed.
        """
        self._started_at = time.monotonic()
        with (
            handle_signals(self._on_signal, wakeup_fd=self._wakeup_write_fd),
            log_thread.divert_records(is_supervisor=True),
        ):
            try:
                announce()
                for child in self._children:
                    self._process_signals()
                    self._start(child)
                while not all(child.is_done for child in self._children):
                    self._wait()
                    self._process_signals()
                    for child in self._children:
                        # On every pass, as a call may just have started. A process that died
                        # before the request to stop has crashed.
                        if self._commands_sent and _is_alive(child):
                            self._reaper.record_ending(child, blame.STOPPING)
                        _kill_after_deadline(child)
                        hang_detection.kill_if_hung(child)
                        self._check_process(child)
                    subprocesses.reap_orphans([s.process.pid for s in self._children if s.process])
                    if not self._commands_sent:
                        self._recycler.step()
                        self._isolation.step()
            finally:
                self._stop_all()
                seconds = min(EXIT_GRACE_SECONDS, max(0, self._exit_at - time.monotonic()))
                self._reaper.wait(seconds + REAPER_TIMEOUT_SECONDS)
        self._summary.seconds = time.monotonic() - self._started_at
        # A stop signal takes precedence over a reload.
        self._summary.should_reload = self._has_code_changed and not self._signals_seen
        return self._summary

    def request_reload(self) -> None:
        """Drain and stop so that the worker can be reloaded. Thread-safe."""
        self._has_code_changed = True
        self._wake()

    def broadcast(self, command: str) -> None:
        """Send a command to all processes.

        The command is either "drain" or "stop". The latter makes a process release its leases and
        exit immediately.
        """
        self._commands_sent.append(command)
        self._exit_at = self._get_deadline(command)
        for child in self._children:
            if child.restart_at is not None:
                child.restart_at, child.is_done = None, True
            self._send(child, command)

    def _get_deadline(self, command: str) -> float:
        timeout = self._options.shutdown_timeout if command == "drain" else 0.0
        return time.monotonic() + timeout + EXIT_GRACE_SECONDS

    def _on_signal(self, number: int, *_: object) -> None:
        # Only count the signal, because it may have interrupted a write to a child. SIGHUP is never
        # a second signal: a closing terminal sends it twice, and systemd can send it after SIGTERM.
        may_repeat = number == signal.SIGHUP or (
            number == signal.SIGTERM and self._options.ignore_repeated_sigterm
        )
        self._signals_seen += not (may_repeat and self._signals_seen)
        self._wake()

    def _process_signals(self) -> None:
        """Drain on a code change or on the first OS signal. Stop immediately on a second signal."""
        # Draining has a time limit, which would end a debugging session.
        should_reload = self._has_code_changed and not any(map(_is_debugging, self._children))
        commands = ("drain", "stop")[: max(self._signals_seen, should_reload)]
        for command in commands:
            if command not in self._commands_sent:
                self.broadcast(command)

    def _get_process_options(self, number: int) -> WorkerOptions:
        """Return the options for one process, with its share of --max-messages."""
        total = self._options.max_messages
        if total is None:
            return self._options
        share, remainder = divmod(total, self._options.processes)
        return replace(self._options, max_messages=share + (number < remainder))

    def _with_time_left(self, options: WorkerOptions) -> WorkerOptions:
        """Deduct the elapsed time from --max-seconds, so that a restart doesn't reset it."""
        if options.max_seconds is None:
            return options
        remaining = options.max_seconds - (time.monotonic() - self._started_at)
        return replace(options, max_seconds=max(0.001, remaining))

    def _start(self, child: ChildProcess) -> None:
        if child.options.max_messages == 0 or self._commands_sent:
            child.is_done = True
            return
        if self._isolation.holder not in (None, child):
            child.is_done, child.is_suspended, child.restart_at = True, True, None
            return
        # The script may not be able to run twice (if it binds a port, say), so skip it on every
        # other attempt.
        child.entry_point = None if child.consecutive_failed_starts % 2 else self._entry_point
        if self._entry_point and not child.entry_point:
            log.warning(
                "Worker process failed to start via %s; trying again with django.setup() instead",
                self._entry_point,
                extra={"action": "entry_point_left_out"},
            )
        try:
            child.process, child.report_fd, report_to, child.board = _start_child(
                child.entry_point, self._wake
            )
        except (OSError, RuntimeError) as error:
            self._start_later(child, error)
            return
        self._selector.register(child.report_fd, selectors.EVENT_READ, child)
        child.status, child.partial_line, child.hangs = {}, b"", ()
        child.started_at, child.restart_at, child.kill_at = time.monotonic(), None, None
        startup = {
            "path": import_path(),
            "report_to": report_to,
            "board": child.board.fd,
            "program": child.entry_point and asdict(child.entry_point),
            "schedules": child.options.schedules,
        }
        self._send(child, json.dumps(startup))
        self._send(child, self._with_time_left(child.options).to_json())

    def _start_later(self, child: ChildProcess, error: Exception) -> None:
        """Schedule another attempt to start a process after the system ran out of resources."""
        child.consecutive_crashes += 1
        delay = _restart_delay_seconds(child.consecutive_crashes)
        child.restart_at = time.monotonic() + delay
        log.error(
            "Could not start a worker process; trying again: %s",
            error,
            extra={"action": "start_failed", "pause_seconds": delay},
        )

    def _wake(self) -> None:
        # If the pipe is full, a wake-up is already pending.
        with contextlib.suppress(BlockingIOError):
            os.write(self._wakeup_write_fd, b".")

    def _send(self, child: ChildProcess, line: str) -> None:
        process = child.process
        if process is None or process.stdin is None or process.poll() is not None:
            return
        if line in ("drain", "stop"):
            child.kill_at = min(child.kill_at or math.inf, self._get_deadline(line))
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(line.encode() + b"\n")
            process.stdin.flush()

    def _wait(self) -> None:
        deadlines = [
            child.kill_at if child.process else child.restart_at for child in self._children
        ]
        now = time.monotonic()
        nearest = min([now + hang_detection.CHECK_SECONDS, *filter(None, deadlines)])
        timeout = max(0.0, nearest - now)
        for key, _ in self._selector.select(timeout):
            if key.data is not None:
                self._read_reports(key.data)
        with contextlib.suppress(BlockingIOError):
            os.read(self._wakeup_read_fd, 4096)

    def _read_reports(self, child: ChildProcess) -> None:
        """Read the pending status reports of a process."""
        if child.report_fd is None:
            return
        # Don't wait for EOF, because a handler's subprocess may have inherited the write end.
        with contextlib.suppress(BlockingIOError):
            while chunk := os.read(child.report_fd, READ_SIZE_BYTES):
                *lines, child.partial_line = (child.partial_line + chunk).split(b"\n")
                child.reported_at = time.monotonic()
                for line in lines:
                    fields = json.loads(line)
                    if "work" in fields:
                        self.health.add_metrics(*fields["work"])
                    elif "quarantined" in fields:
                        self._isolation.requests += fields["quarantined"]
                    elif "reservation" in fields:
                        child.status |= fields | {"reserved_until": None}
                    elif "initial_bytes" in fields:
                        self._recycler.warn_about_initial_memory(fields["initial_bytes"])
                    elif "topics" in fields:
                        self._compare_handlers(set(fields["topics"]))
                    elif "schedule" in fields:
                        self._warn_about_schedule(*fields["schedule"])
                    elif "code_changed" in fields:
                        self.request_reload()
                    elif "reconnects" in fields:
                        self._warn_about_reconnects(*fields["reconnects"])
                    else:
                        child.status |= fields
            # At EOF the pipe would be reported as readable forever.
            self._unregister(child.report_fd)

    def _compare_handlers(self, topics: set[str]) -> None:
        """Warn about the handlers that were registered in only one of the two processes."""
        for topic in sorted((topics ^ set(registered())) - self._mismatched_topics):
            self._mismatched_topics.add(topic)
            log.warning(
                "Worker process has a handler for topic %r that was not listed at startup"
                if topic in topics
                else "Worker process did not load the handler for topic %r; import the handler's"
                " module in an app's handlers.py",
                topic,
                extra={"action": "handlers_differ", "topic": topic},
            )

    def _warn_about_schedule(self, topic: str, text: str) -> None:
        if topic not in self._mismatched_schedules:
            self._mismatched_schedules.add(topic)
            log.warning(
                "Schedule %r differs among this worker's processes: %s, and %s. %s",
                *(topic, self._options.schedules[topic], text, DIFFERING_HINT),
                extra={"action": "handlers_differ", "topic": topic},
            )

    def _warn_about_reconnects(self, alias: str, fix: str) -> None:
        if (alias, fix) not in self._reconnect_warnings:
            self._reconnect_warnings.add((alias, fix))
            log.warning(
                "Handlers reconnect to database %r for every message, which is slow; %s",
                alias,
                fix,
                extra={"action": "database_reconnects", "database": alias},
            )

    def _unregister(self, report_fd: int) -> None:
        with contextlib.suppress(KeyError):
            self._selector.unregister(report_fd)

    def _check_process(self, child: ChildProcess) -> None:
        if child.restart_at is not None and time.monotonic() >= child.restart_at:
            self._start(child)
        if child.process is None or child.is_done or child.process.poll() is None:
            return
        code = child.process.returncode
        self._close(child, child.process)
        child.consecutive_failed_starts = (
            0 if "started" in child.status else child.consecutive_failed_starts + 1
        )
        messages_left = child.status.get("claims_left", child.options.max_messages)
        child.options = replace(child.options, max_messages=messages_left)
        has_finished = code == 0 and child.status.get("reason") in FINAL_STOP_REASONS
        if has_finished or self._commands_sent:
            child.is_done = True
        elif child.is_retiring:
            child.is_done, child.is_suspended = True, False
            if code or "reason" not in child.status:
                text = "Worker process died (%s) while it was being replaced"
                _report_exit(child, code, text, {"action": "retiring_process_died"})
            self._recycler.replace(child)
        elif child.is_suspended:
            child.is_done = True
        elif messages_left == 0:
            child.is_done = True
            text = (
                "Worker process died (%s); not restarting it because it had already claimed its"
                " share of the --max-messages limit"
            )
            _report_exit(child, code, text, {"action": "process_not_replaced"})
        elif code == EXIT_CONFIGURATION and child.entry_point is self._entry_point:
            self._handle_permanent_failure(child, code)
        else:
            self._schedule_restart(child, code)

    def _schedule_restart(self, child: ChildProcess, code: int) -> None:
        uptime_seconds = time.monotonic() - child.started_at
        is_expected = child.options.is_isolated and "started" in child.status
        if uptime_seconds >= HEALTHY_SECONDS or code == EXIT_TIMEOUT or child.hangs or is_expected:
            child.consecutive_crashes = 0
        child.consecutive_crashes += 1
        if child.consecutive_failed_starts > MAX_FAILED_STARTS:
            self._handle_permanent_failure(child, code)
            return
        delay = _restart_delay_seconds(child.consecutive_crashes)
        child.restart_at = time.monotonic() + delay
        child.is_replacement = False
        self._summary.restarts += 1
        fields = {"action": "process_replaced", "exit_code": code, "pause_seconds": delay}
        if code == 0 and (reason := child.status.get("reason")) in ("SIGTERM", "SIGHUP"):
            log.info("Worker process exited on %s; restarting it", reason, extra=fields)
            return
        _report_exit(child, code, "Worker process died (%s); restarting it", fields)

    def _handle_permanent_failure(self, child: ChildProcess, code: int) -> None:
        child.is_done = True
        if child.options.is_isolated:  # The other processes keep working, and ask for it again.
            text = "Could not start the isolation process (%s)"
            _report_exit(child, code, text, {"action": "start_failed"})
            return
        text = "Worker process failed permanently (%s); shutting down"
        _report_exit(child, code, text, {"action": "process_given_up"})
        self._summary.has_permanent_failure = True
        if not self._commands_sent:
            self.broadcast("drain")

    def _close(self, child: ChildProcess, process: subprocess.Popen[bytes]) -> None:
        """Read the final reports of an exited process and clean up after it."""
        if process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                process.stdin.close()
        if child.report_fd is not None:
            self._read_reports(child)
            self._unregister(child.report_fd)
            os.close(child.report_fd)
        if _is_debugging(child):
            debugging.restore_terminal()
        exited_cleanly = process.returncode == 0 and "reason" in child.status
        if "exit" in child.status or (not exited_cleanly and "worker_id" in child.status):
            self._reaper.reap(child)
        elif child.board is not None:
            child.board.close()
        prometheus_multiprocess.clean_up_process(process.pid)
        child.process = child.report_fd = child.board = None
        self._summary.processed += child.status.get("processed", 0)
        self._summary.failed += child.status.get("failed", 0)
        self._summary.unreported += "started" in child.status and "processed" not in child.status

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


def _start_child(
    entry_point: EntryPoint | None, on_exit: Callable[[], None]
) -> tuple[subprocess.Popen[bytes], int, int, Board]:
    """Start a process, and return it with both ends of its report pipe, and its board.

    `on_exit` is called from another thread. Raises OSError or RuntimeError if the system is out of
    processes, threads, memory or file descriptors.
    """
    flags, directory = _interpreter_flags(), None
    if entry_point:
        flags = entry_point.interpreter_options
        directory = entry_point.directory if os.path.isdir(entry_point.directory) else None
    with contextlib.ExitStack() as cleanup:
        board = Board.create()
        cleanup.callback(board.close)
        read_fd, write_fd = os.pipe()
        cleanup.callback(os.close, read_fd)
        os.set_blocking(read_fd, False)
        # Ctrl-C reaches the whole process group. Block it until the child has installed a handler.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            process = cleanup.enter_context(
                subprocess.Popen(
                    [sys.executable, *flags, child_main.__file__],
                    stdin=subprocess.PIPE,
                    pass_fds={write_fd, board.fd} - {-1},
                    cwd=directory,
                    env=get_startup_environment(),
                )
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            os.close(write_fd)
        cleanup.callback(process.kill)

        def wait() -> None:
            process.wait()
            on_exit()

        threading.Thread(target=wait, daemon=True).start()
        cleanup.pop_all()
    return process, read_fd, write_fd, board


def _is_debugging(child: ChildProcess) -> bool:
    return child.process is not None and bool(child.status.get("is_debugging"))


def _is_alive(child: ChildProcess) -> bool:
    if child.process is None or subprocesses.is_killed(child.process.pid):
        return False
    return child.process.poll() is None


def _kill_after_deadline(child: ChildProcess) -> None:
    """Kill a process that hasn't exited in time, as when a handler is holding the GIL."""
    if child.kill_at is None or time.monotonic() < child.kill_at:
        return
    child.kill_at = None
    if child.process is not None and child.process.poll() is None:
        _report_death(
            "Worker process did not exit in time; killing it. Its messages will be redelivered",
            extra={"action": "process_killed", "pid": child.process.pid},
        )
        child.process.kill()


def _restart_delay_seconds(consecutive_crashes: int) -> float:
    return min(BASE_RESTART_SECONDS * 2.0 ** min(consecutive_crashes, 60), MAX_RESTART_SECONDS)


def _interpreter_flags() -> Sequence[str]:
    """Return the -W and -X options of this interpreter, to pass on to children."""
    warnings = [f"-W{option}" for option in sys.warnoptions]
    return warnings + [
        f"-X{name}" if value is True else f"-X{name}={value}"
        for name, value in sys._xoptions.items()
    ]


def _report_death(message: str, *args: object, extra: Mapping[str, object]) -> None:
    # This comes first because it loads the integration, which drops the log record's own event.
    log_thread.call(lambda: integrations.report_process_death(message, args, extra))
    log.error(message, *args, extra=extra, stacklevel=2)


def _report_exit(child: ChildProcess, code: int, text: str, fields: Mapping[str, object]) -> None:
    _report_death(text, _describe_exit(child, code), extra={**fields, "exit_code": code})


def _describe_exit(child: ChildProcess, code: int) -> str:
    if child.hangs:
        return "killed because a handler timed out"
    if code < 0:
        # Most real-time signals have no name.
        return f"signal {signal.Signals(-code).name if -code in [*signal.Signals] else -code}"
    reason = child.status.get("reason")
    return f"exit code {code}, {describe_stop_reason(reason)}" if reason else f"exit code {code}"
