"""Restart the worker when code changes (--reload).

Django's autoreloader runs the program in a thread that can't receive signals, and kills it with
SIGKILL on Ctrl-C. Only its file watcher is used here: the worker keeps the main thread, drains when
code changes, and then re-executes itself.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.machinery
import json
import logging
import math
import os
import sys
import threading
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from django.utils import autoreload

from groupqueue.common.os_signals import handle_signals
from groupqueue.common.system import system
from groupqueue.core.exception_chains import get_message, get_source_files
from groupqueue.core.text_formatting import format_traceback
from groupqueue.core.tracebacks import trim_import_traceback
from groupqueue.core.transient_errors import is_outage
from groupqueue.registry import discover, discovery, import_or_unregister
from groupqueue.worker.supervisor.original_command_line import (
    EntryPoint,
    find_entry_point,
    get_startup_environment,
)

POLL_SECONDS = 0.5
RETRY_SECONDS = 5.0
"""How soon to restart after an error that can end without a code change."""
_SHOWN_ERROR_ENV_VAR = "GROUPQUEUE_SHOWN_ERROR"
"""Tells the run after such a restart which error not to print again."""


def discover_quietly() -> list[BaseException]:
    """Find the tasks and handlers, and return the errors of the modules that use groupqueue.

    Nothing is logged, because each worker process logs the modules that it can't import.
    """
    failures = discovery.import_modules(import_or_unregister, quiet=True)
    return [failure.exception for failure in failures if failure.level == logging.ERROR]


def watch(on_change: Callable[[Path], None]) -> None:
    """Call `on_change` from a background thread with the first file that changes."""

    def changed(file_path: Path, **_: Any) -> bool:
        on_change(file_path)
        reloader.stop()  # On Windows, this process outlives the restart.
        return True  # Stop the autoreloader from restarting the process itself.

    os.environ.pop(_SHOWN_ERROR_ENV_VAR, None)  # This run has started.
    autoreload.file_changed.connect(changed, weak=False)
    reloader = autoreload.get_reloader()
    # The reloader only knows the modules that were imported successfully.
    for failure in discover():
        reloader.extra_files.update(Path(file).absolute() for file in failure.files)
    threading.Thread(target=reloader.run, args=(threading.main_thread(),), daemon=True).start()


def wait_for_repair(error: BaseException, started_at: float) -> None:
    """Print the error that ended a run, and wait for a source file to change.

    `started_at` is the timestamp at which the run began. Any change since then ends the wait. So
    does the arrival of a missing module. If the error came from a server, the wait is short.
    """
    from groupqueue.worker.execution import project_frames  # noqa: PLC0415 - only for development

    is_transient = is_outage(
        error, is_migrating=True, is_project_file=project_frames.get_file_test()
    )
    frame = project_frames.find_project_frame(error)
    traceback = format_traceback(error)
    text = trim_import_traceback(traceback)
    is_from_import = text != traceback
    if isinstance(error, SystemExit) and isinstance(error.code, int) and not is_from_import:
        text = ""  # A command prints its own error before it exits with a status.
    elif is_transient and frame:
        text = f"{frame}\n{type(error).__name__}: {get_message(error).rstrip()}\n"
    # Leave out the message, which may have a time or an id that differs in each run.
    checksum = str(zlib.crc32(f"{type(error)}{frame}".encode(errors="replace")))
    is_repeat = os.environ.pop(_SHOWN_ERROR_ENV_VAR, None) == checksum and is_transient
    retry_at = time.monotonic() + (RETRY_SECONDS if is_transient else math.inf)
    missing_module = error.name if isinstance(error, ModuleNotFoundError) else None
    if missing_module and _is_installed(missing_module):  # It has failed for another reason.
        missing_module = None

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
        if not is_repeat:
            awaited = "the error to end" if is_transient else "a code change"
            sys.stderr.write(f"{text}groupqueue: waiting for {awaited}; tasks wait until then\n")
        while set(reloader.snapshot_files()) == unchanged:
            if missing_module and _is_installed(missing_module):
                return
            if time.monotonic() >= retry_at:
                os.environ[_SHOWN_ERROR_ENV_VAR] = checksum
                return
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


def _is_installed(module: str) -> bool:
    """Return whether a module can be found, without importing its package."""
    importlib.invalidate_caches()
    package, _, _name = module.rpartition(".")
    if not package:
        return importlib.machinery.PathFinder.find_spec(module) is not None
    path = getattr(sys.modules.get(package), "__path__", [])
    return importlib.machinery.PathFinder.find_spec(module, path) is not None
