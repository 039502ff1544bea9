"""The entry point of a worker process. The supervisor runs this file as a script.

Do not move this file: a running supervisor starts replacement processes by its path, even after the
package has been upgraded.

Standard input is a pipe from the supervisor. It carries the startup parameters, then the options,
then commands such as "drain". EOF means that the supervisor has exited. No project code is
imported, and no connection is opened, until the supervisor's import path is known.

If the supervisor was started from the command line, the same script runs again here, so that any
setup it does before Django starts also applies to this process. The management command then detects
that it is in a worker process and handles messages instead of supervising.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import runpy
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import Any

WORKER_ENV_VAR = "GROUPQUEUE_WORKER_PROCESS"
"""The environment variable that marks a worker process. It holds the file descriptors of the
command pipe, the report pipe and the scoreboard, and is removed before any handler runs."""
SCHEDULES_ENV_VAR = "GROUPQUEUE_WORKER_SCHEDULES"
"""Holds the supervisor's version of each schedule as JSON, until `work` adds it to the options."""

# The same as `scoreboard.NO_FILE`, which can't be imported until the import path is known.
_NO_SCOREBOARD = -1


def main() -> int:
    """Set up the project, run the worker and return the exit code."""
    # The supervisor forwards Ctrl-C, and started this process with SIGINT blocked. Don't use
    # SIG_IGN: subprocesses of handlers would inherit it and ignore Ctrl-C.
    signal.signal(signal.SIGINT, lambda *_: None)
    if os.name == "posix":  # `common.system` can't be imported until the import path is known.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    _register_fork_hook()
    ignore_output_errors()  # The project may print while it is imported.
    command_fd = detach_stdin()
    startup_json = _read_line(command_fd)
    if not startup_json:
        return 0  # The supervisor has already exited.
    startup = json.loads(startup_json)

    # Pass the parameters to `work` in a way that survives if the project's script calls exec().
    os.set_inheritable(command_fd, True)
    report_to = startup["report_to"]
    # The supervisor may be of another release, so the key can't change, and may be missing.
    scoreboard_fd = startup.get("board", _NO_SCOREBOARD)
    os.environ[WORKER_ENV_VAR] = f"{command_fd} {report_to} {scoreboard_fd}"
    os.environ[SCHEDULES_ENV_VAR] = json.dumps(startup.get("schedules", {}))
    try:
        if startup["program"]:
            return run_entry_point(startup["program"], startup["path"])
        sys.path[:] = startup["path"]
        setup_django()
    except Exception as error:
        traceback.print_exc()
        return _get_exit_code(error)
    return work()


def setup_django() -> None:
    """Set up Django from DJANGO_SETTINGS_MODULE."""
    import django  # noqa: PLC0415 - sys.path must be set first

    django.setup()


def run_entry_point(program: Mapping[str, Any], path: Sequence[str]) -> int:
    """Run the script that started the supervisor. The script should end by raising SystemExit.

    `program` has the fields of an `EntryPoint`, and `path` is the supervisor's `sys.path`.
    """
    target = program["target"]
    is_module = program["kind"] == "m"
    if not sys.flags.safe_path:
        # Replace this file's directory with the entry that Python would have added for the script.
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(target))
    sys.path += [entry for entry in path if entry not in sys.path]
    program_name = "-m" if is_module else target  # As Python sets it while it locates a module.
    sys.argv[:] = [program_name, *program["arguments"]]
    if is_module:
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(target, run_name="__main__")
    sys.stderr.write(f"{target} exited without running the management command\n")
    return 1


def is_worker_process() -> bool:
    """Return whether this process was started by a supervisor."""
    return WORKER_ENV_VAR in os.environ


def work() -> int:
    """Run the worker process and return the exit code. Django must already be set up."""
    from groupqueue.common.system import system  # noqa: PLC0415
    from groupqueue.worker.process import run  # noqa: PLC0415

    # Register the hook again in case the project's script called exec().
    _register_fork_hook()
    ignore_output_errors()  # The script may also have replaced a stream.
    # In a file or a pipe, the output of print() would be late, and lost if the process is killed.
    if isinstance(sys.__stdout__, io.TextIOWrapper) and not sys.__stdout__.closed:
        sys.__stdout__.reconfigure(line_buffering=True)
    # Subprocesses of handlers must not inherit the variable or the pipes.
    command_fd, report_to, scoreboard_fd = map(int, os.environ.pop(WORKER_ENV_VAR).split())
    os.set_inheritable(command_fd, False)
    report_to = system.import_file(report_to)
    os.set_inheritable(report_to, False)
    if scoreboard_fd != _NO_SCOREBOARD:
        scoreboard_fd = system.import_file(scoreboard_fd)
        os.set_inheritable(scoreboard_fd, False)

    options_json = _read_line(command_fd)
    if not options_json:
        return 0  # The supervisor has already exited.
    options = json.loads(options_json)
    options["schedules"] = json.loads(os.environ.pop(SCHEDULES_ENV_VAR, "{}"))
    # Unbuffered, because a blocked thread that holds a buffer's lock breaks interpreter shutdown.
    commands = open(command_fd, "rb", buffering=0)  # noqa: SIM115 - read until the process exits
    return run(json.dumps(options), commands, report_to=report_to, scoreboard_fd=scoreboard_fd)


def reset_signal_handlers() -> None:
    """Restore the default signal handlers in a process forked by a message handler.

    If this function isn't called when the process forks, the defaults are restored when the first
    signal arrives; see `os_signals.install_signal_handler`.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if callable(signal.getsignal(signal.SIGHUP)):  # Under nohup, it must stay ignored.
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def detach_stdin() -> int:
    """Redirect standard input to /dev/null and return a descriptor for the original pipe."""
    command_fd = os.dup(0)
    with open(os.devnull, "rb") as devnull:
        os.dup2(devnull.fileno(), 0)
    return command_fd


def ignore_output_errors() -> None:
    """Make a failure to write to standard output or error lose only that output.

    Otherwise, `print()` would fail a call on a full disk or a broken pipe, and the retries would
    repeat the call's work. Log handlers and libraries refer to the streams, so they are changed in
    place. Their buffers are wrapped because those receive whole lines: a wrapper around the text
    stream would let other threads write between the arguments of one `print()`.
    """
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        if not isinstance(stream, io.TextIOWrapper):
            continue
        with contextlib.suppress(OSError, ValueError):  # The stream may be closed or detached.
            buffer: object = stream.buffer
            if isinstance(buffer, io.IOBase) and "write" not in vars(buffer):
                _wrap_buffer(buffer)
            if stream.errors in ("strict", "surrogateescape"):  # These reject some characters.
                stream.reconfigure(errors="backslashreplace")


def _wrap_buffer(buffer: io.IOBase) -> None:
    strict_write, strict_flush = buffer.write, buffer.flush

    def write(data: bytes, /) -> Any:
        try:
            return strict_write(data)
        except OSError as error:
            if _is_from_python_code(error):
                raise
            return len(data)

    def flush() -> None:
        try:
            strict_flush()
        except OSError as error:
            if _is_from_python_code(error):
                raise

    vars(buffer).update(write=write, flush=flush)


def _is_from_python_code(error: OSError) -> bool:
    """Return whether an error isn't the write's own, such as a task's TimeoutError."""
    is_from_signal_handler = bool(error.__traceback__ and error.__traceback__.tb_next)
    return is_from_signal_handler or error.errno is None  # Another thread can inject one too.


def _register_fork_hook() -> None:
    if hasattr(os, "register_at_fork"):  # Not on Windows.
        os.register_at_fork(after_in_child=reset_signal_handlers)


def _read_line(command_fd: int) -> str:
    """Read one line without reading ahead. Return an empty string at EOF."""
    with open(command_fd, "rb", buffering=0, closefd=False) as pipe:
        return pipe.readline().decode()


def _get_exit_code(error: Exception) -> int:
    """Return the exit code for an error. The code tells the supervisor if a restart could help."""
    from django.core.exceptions import ImproperlyConfigured  # noqa: PLC0415

    from groupqueue.exceptions import ConfigurationError  # noqa: PLC0415
    from groupqueue.worker.exit_codes import EXIT_CONFIGURATION  # noqa: PLC0415

    if isinstance(error, (ImproperlyConfigured, ConfigurationError)):
        return EXIT_CONFIGURATION
    return 1


if __name__ == "__main__":
    sys.exit(main())
