"""Start and reset the project's servers. Neither waits for disk writes."""

from __future__ import annotations

import contextlib
import signal
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import psycopg
import redis

from benchmarks.workloads.project import Project
from support.databases import PostgreSQL
from support.servers import available_kinds, start_server


@contextlib.contextmanager
def running_database() -> Iterator[PostgreSQL]:
    """Run a temporary PostgreSQL server."""
    with tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # The database may run as another user.
        database = PostgreSQL(folder / "postgresql", "-c", "fsync=off", "-c", "max_connections=200")
        try:
            yield database
        finally:
            database.kill()


@contextlib.contextmanager
def running_servers() -> Iterator[tuple[Project, Mapping[str, int]]]:
    """Run PostgreSQL, and Redis with an append-only file. Yield a project and the servers' pids."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as folder,
        running_database() as database,
    ):
        server = start_server(available_kinds()[0], Path(folder))
        try:
            pids = {"redis": server.pid, "postgresql": database.pid}
            yield Project(server.url, database.settings()), pids
        finally:
            server.kill()


def reset(project: Project) -> None:
    """Delete all keys and tables."""
    with redis.from_url(project.url) as client:
        client.flushall()
    if project.database:
        schemas = "DROP SCHEMA IF EXISTS public, dbos CASCADE; CREATE SCHEMA public"
        execute(project.database, schemas)


def execute(database: Mapping[str, Any], sql: str) -> None:
    """Run SQL on a new connection."""
    address = {name.lower(): database[name] for name in ("HOST", "PORT", "USER")}
    with psycopg.connect(**address, autocommit=True) as connection:
        connection.execute(sql)
