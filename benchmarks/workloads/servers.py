"""Start and reset the project's servers. By default, neither waits for disk writes."""

from __future__ import annotations

import contextlib
import signal
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg
import redis

from benchmarks.workloads.project import Project
from support.databases import PostgreSQL
from support.proxy import Proxy
from support.servers import available_kinds, start_server


@contextlib.contextmanager
def running_database(**settings: str) -> Iterator[PostgreSQL]:
    """Run a temporary PostgreSQL server with the given configuration parameters."""
    settings = {"fsync": "off", "max_connections": "200"} | settings
    options = [f"--{name}={value}" for name, value in settings.items()]
    with tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # The database may run as another user.
        database = PostgreSQL(folder / "postgresql", *options)
        try:
            yield database
        finally:
            database.kill()


@contextlib.contextmanager
def running_servers(**database_settings: str) -> Iterator[tuple[Project, Mapping[str, int]]]:
    """Run PostgreSQL, and Redis with an append-only file. Yield a project and the servers' pids."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as folder,
        running_database(**database_settings) as database,
    ):
        server = start_server(available_kinds()[0], Path(folder))
        try:
            pids = {"redis": server.pid, "postgresql": database.pid}
            yield Project(server.url, database.settings()), pids
        finally:
            server.kill()


@contextlib.contextmanager
def add_latency(
    project: Project, seconds: float
) -> Iterator[tuple[Project, dict[str, list[float]]]]:
    """Yield a project that connects through proxies, and the times of each server's round trips."""
    assert project.database is not None
    with (
        Proxy(project.database["PORT"], raw=True) as database,
        Proxy(urlsplit(project.url).port or 0, raw=True) as server,
    ):
        times: dict[str, list[float]] = {"database": [], "redis": []}
        database.on_round_trip = lambda: times["database"].append(time.monotonic())
        server.on_round_trip = lambda: times["redis"].append(time.monotonic())
        for proxy in (database, server):
            proxy.delay(seconds, ["requests"])
        settings = project.database | {"PORT": database.port}
        yield project._replace(url=server.url, database=settings), times


def reset(project: Project) -> None:
    """Delete all keys and tables."""
    with redis.from_url(project.url) as client:
        client.flushall()
    if project.database:
        schemas = "DROP SCHEMA IF EXISTS public, dbos CASCADE; CREATE SCHEMA public"
        execute(project.database, schemas)


def execute(database: Mapping[str, Any], sql: str) -> None:
    """Run SQL on a new connection."""
    with connect(database) as connection:
        connection.execute(sql)


def connect(database: Mapping[str, Any]) -> psycopg.Connection[Any]:
    """Open a connection in autocommit mode."""
    address = {name.lower(): database[name] for name in ("HOST", "PORT", "USER")}
    return psycopg.connect(**address, autocommit=True)
