"""State shared between processes. It is stored in files so that it survives injected faults."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import logging
import os
import random
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from proof.event_log import Recorder
from proof.soak.config import get_run_config

_config = get_run_config()
assert _config is not None, (
    "this module needs the configuration that `python -m proof.commits` writes"
)
CONFIG = _config

# Each flag is a file. The flag is set if the file exists.
PUBLISHING_PAUSED = Path(CONFIG.folder) / "publishing-paused"
DRAINING = Path(CONFIG.folder) / "draining"
FAULTS_STARTED = Path(CONFIG.folder) / "faults-started"
SNAPSHOT_HELD = Path(CONFIG.folder) / "snapshot-held"

_recorder = Recorder(CONFIG.records / f"{os.getpid()}.jsonl")


def record(event: str, **fields: Any) -> None:
    """Record an event for the report; see `proof.commits.report`."""
    _recorder.write(event, phase="ok", **fields)


def record_disruption(
    effect: str, *, seconds: float = 0.0, pid: int | None = None, token: int | None = None
) -> None:
    """Record a fault that is about to start. See `evidence.Disruption` for the arguments."""
    now = time.time()
    record("disruption", effect=effect, start=now, end=now + seconds, target=pid, token=token)


@contextlib.contextmanager
def record_stall(pid: int | None = None) -> Iterator[None]:
    """Record that a process, or else every call, may be blocked during the `with` block."""
    start = time.time()
    try:
        yield
    finally:
        record("disruption", effect="stall", start=start, end=time.time(), target=pid)


def record_restores(entry: logging.LogRecord) -> bool:
    """A logging filter that records the restores that groupqueue reports."""
    if getattr(entry, "action", "") == "messages_replayed":
        record("restored", text=entry.getMessage(), at=time.time())
    return True


def get_resume_flag(group: str) -> Path:
    """Return the flag that allows the operator to resume a group that is paused for a check."""
    return CONFIG.attempts / f"resume-{group}"


@contextlib.contextmanager
def lock_stops(*, wait: bool) -> Iterator[bool]:
    """Take the exclusive right to stop and start the queue, and yield whether that succeeded."""
    with (Path(CONFIG.folder) / "stops.lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except BlockingIOError:
            is_locked = False
        else:
            is_locked = True
        yield is_locked


def is_first_time(key: int | str) -> bool:
    """Return whether this is the first call with the given key across all processes."""
    try:
        (CONFIG.attempts / str(key)).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def seeded_random(name: str) -> random.Random:
    """Return a random generator seeded from the run's seed, `name` and a per-name counter."""
    start = next(start for start in itertools.count() if is_first_time(f"{name}-{start}"))
    return random.Random(f"{CONFIG.seed}/{name}/{start}")  # noqa: S311


@contextlib.contextmanager
def record_crash() -> Iterator[None]:
    """Record unexpected exceptions as violations, so that a process restart can't hide them."""
    try:
        yield
    except Exception:
        record("violation", check="crashed", text=traceback.format_exc())


def wait_for(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll until the condition is true or the time is up, and return its last value."""
    deadline = time.monotonic() + seconds
    while not (is_met := condition()) and time.monotonic() < deadline:
        time.sleep(0.05)
    return is_met
