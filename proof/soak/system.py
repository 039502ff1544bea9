"""The system under test: servers, a network proxy and client processes."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import redis

from groupqueue.core.keys import shard_prefix
from groupqueue.transport.redis import RedisTransport
from proof.event_log import has_succeeded
from proof.soak.config import RunConfig
from proof.soak.processes import Processes
from support.proxy import Proxy
from support.servers import Kind, Server, start_server, wait_until

SERVER_OPTIONS = (
    "--appendfsync",
    "always",
    "--repl-diskless-sync-delay",
    "0",
)
COMMAND_TIMEOUT_SECONDS = 30.0
SYNC_TIMEOUT_SECONDS = 20.0


class System:
    """A server with an optional replica, and clients that connect to it through a proxy."""

    def __init__(self, kind: Kind, config: RunConfig) -> None:
        """Start the servers. The URL in `config` is replaced with the proxy's."""
        self._kind: Kind = kind
        self._folder = Path(config.folder)
        self._server_count = 0
        self._replication: Proxy | None = None
        self._replica: Server | None = None
        self._failed_over_ns = 0
        self.prefix = shard_prefix(config.queue)
        self.server = self._new_server()
        self.proxy = Proxy(self.server.port, raw=True)
        self.config = replace(config, url=self.proxy.url)
        self.config.write()
        self.processes = Processes(self.config)
        if config.with_replica:
            self._add_replica()

    def client(self) -> redis.Redis:
        """Return a client that bypasses the proxy."""
        return redis.Redis.from_url(
            self.server.url, socket_timeout=COMMAND_TIMEOUT_SECONDS, retry=None
        )

    def transport(self) -> RedisTransport:
        """Return a transport that bypasses the proxy."""
        return RedisTransport(self.client(), self.prefix)

    def send_command(self, *command: str) -> Any:
        """Send a command directly to the server, retrying while it is unavailable."""
        deadline = time.monotonic() + COMMAND_TIMEOUT_SECONDS
        with self.client() as client:
            while True:
                try:
                    return client.execute_command(*command)
                except (redis.ConnectionError, redis.TimeoutError):
                    if time.monotonic() > deadline:
                        raise
                    time.sleep(0.05)

    def heal(self) -> None:
        """Remove all server and network faults."""
        self.proxy.heal()
        self.send_command("CLIENT", "UNPAUSE")
        self.send_command("CONFIG", "SET", "maxmemory", "0")

    def fail_over(self, *, unsent_seconds: float) -> dict[str, Any]:
        """Kill the primary while it has unreplicated writes, and promote the replica.

        A new, empty server then becomes the replica.
        """
        if self._replica is None or self._replication is None:
            raise RuntimeError("there is no replica")
        old, new = self.server, self._replica
        cut_off_us = time.time_ns() // 1000  # The replica gets every write from before this time.
        with self.client() as client:
            info: Any = client.info("replication")
        self._wait_for_replica(info["master_repl_offset"])
        self._replication.block("replies")
        time.sleep(unsent_seconds)  # Writes during this time will be lost.
        killed = old.pid
        old.kill()
        times = {"cut_off_us": cut_off_us, "killed_us": time.time_ns() // 1000}
        self._replication.close()
        self.server, self._replica, self._replication = new, None, None
        self.send_command("REPLICAOF", "NO", "ONE")
        self.proxy.redirect_to(new.port)
        self.proxy.disconnect(reset=True)
        shutil.rmtree(old.directory)
        self._add_replica()
        self._failed_over_ns = time.time_ns()
        return {"killed": killed, "unsent_seconds": round(unsent_seconds, 2), **times}

    @property
    def has_confirmed_publishes(self) -> bool:
        """Whether a publish call has been confirmed since the last failover, or since startup."""
        return has_succeeded(self.config.records, "publisher", self._failed_over_ns)

    def close(self) -> None:
        """Stop all processes, proxies and servers."""
        try:
            self.processes.close()
        finally:
            self.proxy.close()
            if self._replication is not None:
                self._replication.close()
            for server in (self.server, self._replica):
                if server is not None:
                    server.kill()

    def _new_server(self, *options: str) -> Server:
        self._server_count += 1
        directory = self._folder / f"server-{self._server_count}"
        return start_server(self._kind, directory, extra_args=(*SERVER_OPTIONS, *options))

    def _add_replica(self) -> None:
        self._replication = Proxy(self.server.port, raw=True)
        primary = f"127.0.0.1 {self._replication.port}"
        self._replica = self._new_server("--replicaof", *primary.split())

    def _wait_for_replica(self, offset: int = 0) -> None:
        def is_synced() -> bool:
            if self._replica is None:
                return False
            with redis.Redis.from_url(self._replica.url, retry=None) as client:
                info: Any = client.info("replication")
            return bool(info["master_link_status"] == "up" and info["slave_repl_offset"] >= offset)

        wait_until(is_synced, "the replica to sync", seconds=SYNC_TIMEOUT_SECONDS)
