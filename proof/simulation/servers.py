"""Start the Redis and the PostgreSQL that all runs of a process share."""

from __future__ import annotations

import contextlib
import mmap
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import psycopg

from support.databases import PostgreSQL, find_program
from support.servers import Server, free_port, guardian, is_available, server_program

EPOCH = 1_800_000_000
"""The Unix time at which every run starts."""
SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - only the parent of a private folder
CPU_FIELD = 36
"""The place of `processor` in /proc/self/stat, counted from the field after the name."""
POSTGRESQL_SETTINGS = (
    "fsync=off",
    "full_page_writes=off",
    "autovacuum=off",
    "jit=off",
    "max_wal_size=64MB",
    "min_wal_size=32MB",
    "TimeZone=UTC",
)
REDIS_OPTIONS = (
    *("--appendonly", "no"),
    # Redis would otherwise expire keys and resize tables at moments that depend on the real time.
    *("--activerehashing", "no", "--hz", "1", "--hash-max-listpack-value", "99999"),
)

Command = Sequence[str | bytes | int]


class RedisConnection:
    """A connection that sets the server's clock before each command."""

    def __init__(self, path: Path, clock: mmap.mmap, log_path: Path) -> None:
        import hiredis  # noqa: PLC0415 - the invariants are also tested without this extra

        self.log_path = log_path
        self._clock = clock
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(str(path))
        self._reader = hiredis.Reader()
        self._pack: Callable[[Command], bytes] = hiredis.pack_command  # type: ignore[assignment]
        self._database = 0

    def call(self, database: int, now: float, command: Command) -> Any:
        """Run a command in a numbered database. An error is returned as a `hiredis.ReplyError`."""
        struct.pack_into("q", self._clock, 0, EPOCH * 10**6 + round(now * 1e6))
        request = self._pack(tuple(command))
        if database == self._database:
            self._socket.sendall(request)
        else:
            self._database = database
            self._socket.sendall(self._pack(("SELECT", database)) + request)
            self._read_reply()
        return self._read_reply()

    def close(self) -> None:
        self._socket.close()

    def _read_reply(self) -> Any:
        while (reply := self._reader.gets()) is False:
            received = self._socket.recv(65536)
            if not received:
                raise ConnectionError("Redis has exited")
            self._reader.feed(received)
        return reply


class Servers(NamedTuple):
    """The simulator's own connections, and the settings for Django's."""

    redis: RedisConnection
    postgresql: psycopg.Connection[Any]
    database_settings: dict[str, Any]


def find_missing_requirements() -> list[str]:
    """Return what the simulator needs, but this machine lacks."""
    is_installed = {
        "Linux": sys.platform == "linux",
        "gcc": shutil.which("gcc"),
        "redis-server": is_available("redis"),
        "initdb": find_program("initdb"),
    }
    return [name for name, found in is_installed.items() if not found]


@contextlib.contextmanager
def start_servers() -> Iterator[Servers]:
    """Start both servers with temporary data."""
    _use_one_cpu()
    with contextlib.ExitStack() as stack:
        stack.callback(guardian.stop)
        # A container's shared memory is faster than its disk, but doesn't allow executables.
        parent = SHARED_MEMORY if SHARED_MEMORY.is_dir() else None
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gq-", dir=parent)))
        data.chmod(0o711)  # PostgreSQL may run as another user.
        build = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gq-")))

        folder = data / "postgresql"
        options = [f"--{setting}" for setting in POSTGRESQL_SETTINGS]
        postgresql = PostgreSQL(folder, "-k", str(folder), *options)
        stack.callback(postgresql.crash)
        settings = postgresql.settings() | {"HOST": str(folder)}
        session = psycopg.connect(
            host=settings["HOST"], port=settings["PORT"], user=settings["USER"], autocommit=True
        )
        stack.callback(session.close)
        yield Servers(_start_redis(stack, data / "redis", build), session, settings)


def _use_one_cpu() -> None:
    """Keep this process and its servers on the current CPU.

    Only one of them runs at a time, and waking a process on another CPU takes longer than a call.
    """
    _name, _, fields = Path("/proc/self/stat").read_text().rpartition(") ")
    os.sched_setaffinity(0, {int(fields.split()[CPU_FIELD])})


def _start_redis(stack: contextlib.ExitStack, folder: Path, build: Path) -> RedisConnection:
    library = build / "clock.so"
    source = Path(__file__).with_name("clock.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)  # noqa: S607
    clock_path = build / "clock"
    clock_path.write_bytes(struct.pack("q", EPOCH * 10**6))
    with clock_path.open("r+b") as file:
        clock = stack.enter_context(mmap.mmap(file.fileno(), 0))

    path = folder / "socket"
    options = ["--unixsocket", str(path), *REDIS_OPTIONS]
    program = server_program("redis")
    with mock.patch.dict(os.environ, LD_PRELOAD=str(library), SIMULATED_CLOCK=str(clock_path)):
        server = Server("redis", program, folder, free_port(), options)
    stack.callback(server.kill)
    connection = RedisConnection(path, clock, server.log_path)
    stack.callback(connection.close)
    connection.call(0, 0, ["DEBUG", "SET-ACTIVE-EXPIRE", 0])
    seconds, _microseconds = connection.call(0, 1, ["TIME"])
    if int(seconds) != EPOCH + 1:
        raise RuntimeError(f"{program} ignores the simulated clock; use Debian's redis-server")
    return connection
