"""Run a Redis Sentinel that monitors a test server."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import redis

from support.servers import Server, free_port, guardian, server_program, wait_until

NAME = "primary"


@contextmanager
def sentinel(server: Server, directory: Path, *, epoch: int = 0) -> Iterator[int]:
    """Run a Sentinel that monitors the server under the name `primary`, and yield its port.

    A positive `epoch` makes it look as if a failover had promoted the server.
    """
    directory.mkdir(parents=True)
    port = free_port()
    configuration = directory / "sentinel.conf"
    configuration.write_text(
        f"port {port}\nbind 127.0.0.1\ndir {directory}\n"
        f"sentinel monitor {NAME} 127.0.0.1 {server.port} 1\n"
        f"sentinel config-epoch {NAME} {epoch}\nsentinel current-epoch {epoch}\n"
    )
    with (directory / "sentinel.log").open("wb") as log:
        process = subprocess.Popen(
            [server_program(server.kind), configuration, "--sentinel"],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env={"LC_ALL": "C"},
        )
    guardian.watch(process.pid)
    try:
        wait_until(lambda: _is_primary_up(port), f"the Sentinel on port {port}")
        yield port
    finally:
        process.kill()
        process.wait()
        guardian.unwatch(process.pid)


def _is_primary_up(port: int) -> bool:
    try:
        with redis.Redis("127.0.0.1", port, retry=None) as client:
            [primary] = client.sentinel_masters().values()
            return bool(primary["is_master"]) and not primary["is_sdown"]
    except (redis.ConnectionError, redis.TimeoutError):
        return False
