"""Reset the demo's data and run its workers in the background."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

from django.core.management import CommandError, call_command
from django.db import connections

from demo.settings import BASE_DIR, DIRECTORY
from groupqueue.transport.connections import get_transport

LOG = DIRECTORY / "workers.log"
PROCESSES = 2


@contextlib.contextmanager
def fresh_workers(*options: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """Empty the database and the queue, and run two worker processes during the `with` block.

    Raises:
        CommandError: If another demo is using the same directory.
    """
    # Treat SIGTERM like Ctrl-C, so that the workers are stopped too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (DIRECTORY / "demo.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(f"Another demo is already running in {DIRECTORY}.") from None
        _reset_data()
        with LOG.open("w") as log:
            workers = subprocess.Popen(
                [
                    sys.executable,
                    BASE_DIR / "manage.py",
                    "run_group_workers",
                    f"--processes={PROCESSES}",
                    *options,
                ],
                stdout=log,
                stderr=log,
                env={**os.environ, "DEMO_DIRECTORY": str(DIRECTORY), **environment},
                pass_fds=[lock.fileno()],  # The workers hold the lock until they exit.
            )
        try:
            yield workers
        finally:
            workers.terminate()
            workers.wait()


def _reset_data() -> None:
    connections.close_all()
    for path in DIRECTORY.glob("demo.sqlite3*"):
        path.unlink()
    call_command("migrate", verbosity=0)
    get_transport().client.flushall()
