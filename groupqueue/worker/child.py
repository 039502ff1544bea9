"""How one worker process begins; the supervisor runs this file as a program.

Its standard input is the line to the supervisor: first how to start, then the options, then
"drain" or "stop"; its end means that the supervisor is gone. It starts clean: nothing of the
project is imported, and nothing connected, before the supervisor's paths are known.

If the supervisor was started from the command line, the same program runs here again, so that
all it does before Django starts is done here as well. Its management command finds that it is
called in a worker process, and works instead of supervising.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import Any

WORKER_ENV_VAR = "GROUPQUEUE_WORKER_PROCESS"
"""The environment variable that tells the management command that this is a worker process, and
the numbers of two files: one to read orders from, one to report to. No handler sees it."""


def main() -> int:
    """Set the project up and work; return the process's exit code."""
    # Ctrl-C reaches us through the supervisor, which has held it back until now. Not
    # SIG_IGN: programs that handlers start would inherit it, and Ctrl-C could not stop them.
    signal.signal(signal.SIGINT, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    os.register_at_fork(after_in_child=end_on_signals)
    orders = take_standard_input()
    start = json.loads(_read_line(orders) or "null")
    if start is None:
        return 0  # the supervisor is gone already
    # A project's program may replace itself by another one, which then needs them.
    os.set_inheritable(orders, True)
    os.environ[WORKER_ENV_VAR] = f"{orders} {start['report_to']}"
    try:
        if start["program"]:
            return run_again(start["program"], start["path"])
        sys.path[:] = start["path"]
        set_up()
    except Exception as error:
        traceback.print_exc()
        return _exit_code_after(error)
    return work()


def set_up() -> None:
    """Start Django as its settings say that the environment names."""
    import django  # noqa: PLC0415 - only now is it known from where

    django.setup()


def run_again(program: Mapping[str, Any], path: Sequence[str]) -> int:
    """Run the program that has started the supervisor; it ends this process with SystemExit.

    `path` has all that the supervisor could import.
    """
    kind, target = program["kind"], program["target"]
    if not sys.flags.safe_path:
        # Where Python looks first: until now that was the directory of this file.
        sys.path[0] = os.getcwd() if kind else os.path.dirname(os.path.realpath(target))
    sys.path += [entry for entry in path if entry not in sys.path]
    sys.argv[:] = [f"-{kind}" if kind else target, *program["arguments"]]
    if kind == "m":
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(target, run_name="__main__")
    sys.stderr.write(f"{target} has ended without running its command\n")
    return 1


def is_worker_process() -> bool:
    """Say whether the management command is to work instead of supervising."""
    return WORKER_ENV_VAR in os.environ


def work() -> int:
    """Do what the supervisor says, now that Django is set up; return the process's exit code."""
    from groupqueue.worker.process import run  # noqa: PLC0415

    # Once more, as a project's program may have replaced the one that began.
    os.register_at_fork(after_in_child=end_on_signals)
    # Programs that handlers start are to have none of it.
    orders, report_to = map(int, os.environ.pop(WORKER_ENV_VAR).split())
    for line in (orders, report_to):
        os.set_inheritable(line, False)
    options = _read_line(orders)
    # Unbuffered: a buffer's lock, held by a waiting thread, breaks the interpreter's end.
    return run(options, open(orders, "rb", buffering=0), report_to=report_to) if options else 0


def end_on_signals() -> None:
    """Let signals do what they usually do: what a handler has forked is not drained.

    Where the fork hook does not run, `os_signals.react_to` does the same when a signal arrives.
    """
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def take_standard_input() -> int:
    """Return the line to the supervisor; what reads standard input finds it empty."""
    orders = os.dup(0)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    return orders


def _read_line(orders: int) -> str:
    """Return the next line, empty at the end, and leave what follows it to be read."""
    with open(orders, "rb", buffering=0, closefd=False) as line:
        return line.readline().decode()


def _exit_code_after(error: Exception) -> int:
    """Say whether another start might succeed."""
    from django.core.exceptions import ImproperlyConfigured  # noqa: PLC0415

    from groupqueue.exceptions import ConfigurationError  # noqa: PLC0415
    from groupqueue.worker.exit_codes import EXIT_CONFIGURATION  # noqa: PLC0415

    return (
        EXIT_CONFIGURATION if isinstance(error, (ImproperlyConfigured, ConfigurationError)) else 1
    )


if __name__ == "__main__":
    sys.exit(main())
