"""Run `group_queues reshard` in the background, and retry it until it succeeds."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from pathlib import Path

from proof.commits.state import CONFIG, record, record_crash, seeded_random
from proof.soak.processes import REPOSITORY, environment
from support.servers import guardian

MAX_SHARDS = 8
TIMEOUT_SECONDS = 300.0


class Resharder:
    """Reshards the queue, alternating between the configured shard count and a random one."""

    def __init__(self) -> None:
        self._rng = seeded_random("resharder")
        self._shards = CONFIG.shards
        self._thread = threading.Thread()
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = False

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def start(self) -> None:
        """Start resharding, unless it is already in progress."""
        if not self.is_running:
            self._thread = threading.Thread(target=self._reshard, daemon=True)
            self._thread.start()

    def kill(self) -> bool:
        """Kill the reshard command, so that it is restarted. Return whether it was running."""
        process = self._process
        if process is None or process.poll() is not None:
            return False
        process.kill()
        return True

    def wait(self) -> None:
        """Wait for resharding to finish or time out."""
        if self.is_running:
            self._thread.join()

    def close(self) -> None:
        """Abort any resharding in progress."""
        self._is_closed = True
        while self.is_running:
            self.kill()
            self._thread.join(0.1)

    @record_crash()
    def _reshard(self) -> None:
        if self._shards == CONFIG.shards:
            target = self._rng.choice([n for n in range(1, MAX_SHARDS + 1) if n != CONFIG.shards])
            self._run_until_success(f"--to={target}", "--allow-former")
        else:
            target = CONFIG.shards
            self._run_until_success(f"--to={target}", "--yes")
        record("reshards.grow" if target > self._shards else "reshards.shrink", to=target)
        self._shards = target

    def _run_until_success(self, *options: str) -> None:
        command = [sys.executable, "manage.py", "group_queues", "reshard", *options]
        if CONFIG.is_durable:  # A snapshot can bring back the messages of a retired shard.
            command.append("--leftovers=discard")
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self._is_closed:
            with (Path(CONFIG.folder) / "reshard.log").open("ab") as log:
                self._process = process = subprocess.Popen(
                    command, stdout=log, stderr=log, cwd=REPOSITORY, env=environment(CONFIG)
                )
            guardian.watch(process.pid)
            try:
                if process.wait(deadline - time.monotonic()) == 0:
                    return
            finally:
                process.kill()
                process.wait()
                guardian.unwatch(process.pid)
