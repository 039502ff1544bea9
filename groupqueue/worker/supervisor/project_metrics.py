"""Expose the metrics that handlers record in prometheus-client's multiprocess mode."""

from __future__ import annotations

import contextlib
import logging
import os

log = logging.getLogger("groupqueue.worker")


def render() -> str:
    """Return the metrics of all processes, or an empty string outside multiprocess mode."""
    if not (directory := _get_directory()):
        return ""
    from prometheus_client import generate_latest, multiprocess  # noqa: PLC0415 - optional

    try:
        collector = multiprocess.MultiProcessCollector(None, directory)  # type: ignore[no-untyped-call]
        return generate_latest(collector).decode()
    except Exception as error:  # A damaged file must not hide the worker's own metrics.
        log.warning(
            "Could not read the metrics in %s: %s",
            directory,
            error,
            extra={"action": "project_metrics_failed"},
        )
        return ""


def remove_live_gauges(pid: int) -> None:
    """Remove an exited process from the gauges that only cover live processes."""
    if directory := _get_directory():
        with contextlib.suppress(ImportError, OSError):
            from prometheus_client import multiprocess  # noqa: PLC0415 - optional

            multiprocess.mark_process_dead(pid, directory)  # type: ignore[no-untyped-call]


def _get_directory() -> str:
    name = "PROMETHEUS_MULTIPROC_DIR"
    return os.environ.get(name) or os.environ.get(name.lower(), "")
