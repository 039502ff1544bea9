"""Restart the worker when code changes (--reload).

Django's autoreloader runs the program in a thread that can't receive signals, and kills it with
SIGKILL on Ctrl-C. Only its file watcher is used here: the worker keeps the main thread, drains when
code changes, and then re-executes itself.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from django.utils import autoreload

from groupqueue.common.os_signals import handle_signals
from groupqueue.common.system import system
from groupqueue.core.exception_chains import get_source_files
from groupqueue.registry import discover
from groupqueue.worker.supervisor.original_command_line import (
    EntryPoint,
    find_entry_point,
    get_startup_environment,
)

POLL_SECONDS = 0.5


def watch(on_change: Callable[[], None]) -> None:
    """Call `on_change` from a background thread when the project's code changes."""

    def changed(**_: Any) -> bool:
        on_change()
        reloader.stop()  # On Windows, this process outlives the restart.
        return True  # Stop the autoreloader from restarting the process itself.

    autoreload.file_changed.connect(changed, weak=False)
    reloader = autoreload.get_reloader()
    # The reloader only knows the modules that were imported successfully.
    for failure in discover():
        reloader.extra_files.update(Path(file).absolute() for file in failure.files)
    threading.Thread(target=reloader.run, args=(threading.main_thread(),), daemon=True).start()


def wait_for_repair(error: BaseException, started_at: float) -> None:
    """Print the error that ended a run, and wait for a source file to change.

    `started_at` is the timestamp at which the run began. Any change since then ends the wait.
    """
    is_plain_exit = isinstance(error, SystemExit) and isinstance(error.code, int)
    if not is_plain_exit:  # A command prints its own error before it exits with a status.
        traceback.print_exception(error)
    reloader = autoreload.StatReloader()
    reloader.extra_files.update(Path(file).absolute() for file in get_source_files(error))
    with handle_signals(lambda *_: sys.exit(0)):
        # Leave out the files that changed during the run, so that the first comparison below
        # already differs. A time in the future isn't a change, or the worker would restart forever.
        now = time.time()
        unchanged = {
            (file, modified_at)
            for file, modified_at in reloader.snapshot_files()
            if modified_at <= started_at or modified_at > now
        }
        sys.stderr.write("groupqueue: waiting for a code change\n")
        while set(reloader.snapshot_files()) == unchanged:
            time.sleep(POLL_SECONDS)


def restart(entry_point: EntryPoint | None) -> NoReturn:
    """Replace this process with a new run of the same command."""
    sys.stdout.flush()
    sys.stderr.flush()
    entry_point = entry_point or find_entry_point()
    if entry_point:
        with contextlib.suppress(OSError):  # The directory may be deleted and no longer needed.
            os.chdir(entry_point.directory)
        # If the changed code fails to load, the runner waits for the next change.
        runner = str(Path(__file__).with_name("reload_runner.py"))
        program = json.dumps([dataclasses.asdict(entry_point), sys.orig_argv])
        arguments = [sys.executable, *entry_point.interpreter_options, runner, program]
    else:
        arguments = autoreload.get_child_arguments()
    os.environ.update(get_startup_environment() or {})
    system.replace_process(arguments)
