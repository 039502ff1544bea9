"""Run a temporary server for the benchmarks and read its command statistics."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple, Self

import django
import redis

from groupqueue.transport.embedded import server_binary

Kind = Literal["valkey", "redis"]
SocketType = Literal["tcp", "unix"]

START_SECONDS = 20.0
STOP_SECONDS = 10.0
# Clients send only these commands. All others are attributed to scripts.
SENT_BY_CLIENTS = ("evalsha", "eval", "blpop")
# Connection and measurement commands are excluded from the counts.
NOT_COUNTED = ("client", "config", "flushdb", "hello", "info", "ping", "script", "select")


def add_server_options(parser: argparse.ArgumentParser) -> None:
    """Add the `--server` and `--connect` options."""
    parser.add_argument("--server", choices=("valkey", "redis"), default="valkey")
    parser.add_argument("--connect", choices=("tcp", "unix"), default="tcp")


@contextlib.contextmanager
def temporary_server(kind: Kind, socket_type: SocketType) -> Iterator[Server]:
    """Run a temporary server and set up Django to use it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        tempfile.TemporaryDirectory(prefix="groupqueue-benchmark-") as folder,
        Server(kind, socket_type, Path(folder)) as server,
    ):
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


class Server:
    """A dedicated server process without persistence."""

    def __init__(self, kind: Kind, socket_type: SocketType, directory: Path) -> None:
        self.socket_type = socket_type
        self._port = _free_port() if socket_type == "tcp" else 0
        self._socket = directory / "server.sock"
        self._log = directory / "server.log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [_binary(kind), *self._options(directory)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Only the benchmark should receive Ctrl-C. It then stops the server.
                start_new_session=True,
                env={**os.environ, "LC_ALL": "C"},
            )
        try:
            self._wait_until_up()
        except BaseException:
            self.stop()
            raise

    def url(self, database: int = 0) -> str:
        if self.socket_type == "unix":
            return f"unix://{self._socket}?db={database}"
        return f"redis://127.0.0.1:{self._port}/{database}"

    def describe(self) -> dict[str, str]:
        """Return the server's name, version and configuration."""
        with self.client() as client:
            info = client.info("server")
        is_valkey = "valkey_version" in info
        return {
            "name": "Valkey" if is_valkey else "Redis",
            "version": str(info["valkey_version" if is_valkey else "redis_version"]),
            "reach": "unix socket" if self.socket_type == "unix" else "loopback TCP",
            "persistence": "none",
        }

    def client(self, database: int = 0) -> redis.Redis:
        """Return a redis-py client for this server."""
        return redis.Redis.from_url(self.url(database))

    def stop(self) -> None:
        """Stop the server, killing it if it does not exit in time."""
        self._process.terminate()
        try:
            self._process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _options(self, directory: Path) -> list[str]:
        options = {
            "port": str(self._port),
            "bind": "127.0.0.1",
            "dir": str(directory),
            "save": "",
            "appendonly": "no",
        }
        if self.socket_type == "unix":
            options |= {"unixsocket": str(self._socket), "unixsocketperm": "600"}
        return [arg for name, value in options.items() for arg in (f"--{name}", value)]

    def _wait_until_up(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        with self.client() as client:
            while True:
                with contextlib.suppress(redis.RedisError):
                    client.ping()
                    return
                if self._process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(
                        f"the benchmark's server did not start:\n{self._log.read_text()}"
                    )
                time.sleep(0.02)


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


def _binary(kind: Kind) -> str:
    if kind == "valkey":
        return str(server_binary())
    path = shutil.which("redis-server")
    if path is None:
        raise FileNotFoundError("--server redis requires redis-server on the PATH")
    return path


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])
