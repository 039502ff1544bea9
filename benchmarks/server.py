"""Run a temporary server for the benchmarks and read its command statistics."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple

import django
import redis

from support.servers import KINDS, Kind, start_server

SocketType = Literal["tcp", "unix"]

# Clients send only these commands. All others are attributed to scripts.
SENT_BY_CLIENTS = ("evalsha", "eval", "blpop")
# Connection and measurement commands are excluded from the counts.
NOT_COUNTED = ("client", "config", "flushdb", "hello", "info", "ping", "script", "select")


def add_server_options(parser: argparse.ArgumentParser) -> None:
    """Add the `--server` and `--connect` options."""
    parser.add_argument("--server", choices=KINDS, default="valkey")
    parser.add_argument("--connect", choices=("tcp", "unix"), default="tcp")


@contextlib.contextmanager
def running_server(kind: Kind = "valkey", socket_type: SocketType = "tcp") -> Iterator[Server]:
    """Run a server without persistence."""
    with tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as folder:
        socket = Path(folder, "server.sock") if socket_type == "unix" else None
        options = ["--appendonly", "no", *(["--unixsocket", str(socket)] if socket else [])]
        process = start_server(kind, Path(folder), extra_args=options)
        try:
            yield Server(process.port, socket)
        finally:
            process.kill()


@contextlib.contextmanager
def temporary_server(kind: Kind, socket_type: SocketType) -> Iterator[Server]:
    """Run a server and set up Django to use it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with running_server(kind, socket_type) as server:
        os.environ["GROUPQUEUE_BENCHMARK_URL"] = server.url()
        os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.settings"
        django.setup()
        yield server


class ServerCost(NamedTuple):
    """The work that a server has done since its statistics were reset."""

    sent: int
    """Commands that clients sent."""
    called: int
    """Commands that scripts called."""
    script_microseconds: float
    """Time spent in scripts."""

    def per(self, count: int) -> dict[str, float]:
        """Return the average cost per message over `count` messages."""
        share = 1 / max(count, 1)
        return {
            "commands_sent": round(self.sent * share, 3),
            "commands_called_by_scripts": round(self.called * share, 3),
            "server_microseconds": round(self.script_microseconds * share, 2),
        }


class Server(NamedTuple):
    """A running server without persistence, and the way in which clients connect to it."""

    port: int
    socket: Path | None

    def url(self, database: int = 0) -> str:
        if self.socket:
            return f"unix://{self.socket}?db={database}"
        return f"redis://127.0.0.1:{self.port}/{database}"

    def describe(self) -> dict[str, str]:
        """Return the server's name, version and configuration."""
        with self.client() as client:
            info = client.info("server")
        is_valkey = "valkey_version" in info
        return {
            "name": "Valkey" if is_valkey else "Redis",
            "version": str(info["valkey_version" if is_valkey else "redis_version"]),
            "reach": "unix socket" if self.socket else "loopback TCP",
            "persistence": "none",
        }

    def client(self, database: int = 0) -> redis.Redis:
        """Return a redis-py client for this server."""
        return redis.Redis.from_url(self.url(database))


class Meter:
    """Measures the server's work between `reset` and `read`."""

    def __init__(self, client: redis.Redis) -> None:
        self._client = client

    def reset(self) -> None:
        self._client.config_resetstat()

    def read(self) -> ServerCost:
        """Return the server-side cost since the last reset."""
        sent = called = 0
        microseconds = 0.0
        for name, stats in self._command_stats():
            if name in SENT_BY_CLIENTS:
                sent += stats["calls"]
            else:
                called += stats["calls"]
            if name in ("evalsha", "eval"):
                microseconds += stats["usec"]
        return ServerCost(sent, called, microseconds)

    def _command_stats(self) -> Iterator[tuple[str, dict[str, int]]]:
        for key, stats in self._client.info("commandstats").items():
            name = key.removeprefix("cmdstat_")
            if name.partition("|")[0] not in NOT_COUNTED:
                yield name, stats
