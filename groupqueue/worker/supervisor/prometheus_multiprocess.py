"""Expose the metrics that handlers record in prometheus-client's multiprocess mode."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from typing import Any

log = logging.getLogger("groupqueue.worker")

# The values of these metrics are summed across processes, so their files can be merged.
ADDITIVE_TYPES = ("counter", "histogram", "summary")

# Keeps a scrape from reading a value both before and after it is merged.
_files_lock = threading.Lock()


def render() -> str:
    """Return the metrics of all processes, or an empty string outside multiprocess mode."""
    if not (directory := _get_directory()):
        return ""
    from prometheus_client import generate_latest, multiprocess  # noqa: PLC0415 - optional

    try:
        collector = multiprocess.MultiProcessCollector(None, directory)  # type: ignore[no-untyped-call]
        with _files_lock:
            return generate_latest(collector).decode()
    except Exception as error:  # A damaged file must not hide the worker's own metrics.
        log.warning(
            "Could not read the metrics in %s: %s",
            directory,
            error,
            extra={"action": "project_metrics_failed"},
        )
        return ""


def clean_up_process(pid: int) -> None:
    """Remove an exited process from the live gauges, and merge its totals into shared files.

    Otherwise, each recycled process would leave files that every later scrape has to read.
    """
    if not (directory := _get_directory()):
        return
    with contextlib.suppress(ImportError, OSError):
        from prometheus_client import multiprocess  # noqa: PLC0415 - optional

        multiprocess.mark_process_dead(pid, directory)  # type: ignore[no-untyped-call]
    for kind in ADDITIVE_TYPES:
        # The file may be missing or damaged. `render` reports damaged files.
        with contextlib.suppress(Exception), _files_lock:
            # The target's name includes the supervisor's pid, in case workers share the directory.
            _merge(f"{directory}/{kind}_{pid}.db", f"{directory}/{kind}_exited{os.getpid()}.db")


def _merge(source_path: str, target_path: str) -> None:
    """Add the values of one metrics file to another, and delete the first."""
    from prometheus_client import mmap_dict  # noqa: PLC0415 - optional

    file_class: Any = mmap_dict.MmapedDict
    rows = list(file_class.read_all_values_from_file(source_path))
    with contextlib.closing(file_class(target_path)) as target:
        # Reading a new key allocates space and can fail, so read all keys before changing anything.
        totals = {}
        for key, value, *_ in rows:
            previous_total, _timestamp = target.read_value(key)
            totals[key] = previous_total + value
        os.remove(source_path)
        for key, total in totals.items():
            target.write_value(key, total, 0.0)  # Only gauges use the timestamp.


def _get_directory() -> str:
    name = "PROMETHEUS_MULTIPROC_DIR"
    return os.environ.get(name) or os.environ.get(name.lower(), "")
