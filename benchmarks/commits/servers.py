"""Start the servers that the transaction benchmarks use."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import django
from django.core.management import call_command
from django.db import connections

from support.databases import PostgreSQL
from support.servers import available_kinds, start_server


@contextlib.contextmanager
def running_project(*queues: str) -> Iterator[None]:
    """Start PostgreSQL and Redis, and set up Django with these queues."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as stack:
        folder = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="groupqueue-commits-"))
        )
        folder.chmod(0o711)  # The database may run as another user.
        # Disable fsync so that the results don't depend on the disk.
        database = PostgreSQL(folder / "postgresql", "-c", "fsync=off")
        stack.callback(database.kill)
        server = start_server(available_kinds()[0], folder / "redis")
        stack.callback(server.kill)
        config = {"database": database.settings(), "url": server.url}
        os.environ["GROUPQUEUE_BENCH_COMMITS"] = json.dumps(config)
        os.environ["GROUPQUEUE_BENCH_QUEUES"] = " ".join(queues)
        os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.commits.settings"
        django.setup()
        stack.callback(connections.close_all)
        call_command("migrate", run_syncdb=True, verbosity=0)
        yield
