"""Run real workers in tests and clean up their processes afterwards."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import IO, Any, Self

import redis

from groupqueue import Outgoing, publish, publish_many
from groupqueue.core.inspection.snapshot import GroupView, Snapshot
from groupqueue.core.keys import shard_prefix
from groupqueue.queues import get_queue
from groupqueue.transport.connections import get_transport
from support.keys import ShardKeys
from support.servers import ALL, guardian, require_waiting
from tests import settings as suite
from tests.worker.fork_server import WarmProcess
from tests.worker.process_config import CONFIG_ENV_VAR, ProcessConfig
from tests.worker.traces import TIMEOUT_SECONDS, Trace, Traces, wait_until

ALL_GATES = "every"
NO_POLLING = {"groupqueue.worker.dispatch.shard_client.MAX_IDLE_SECONDS": 3600}
"""Disables idle polling, so that only a wake-up signal or a due time wakes a worker."""
COUNT_EVERY_SIGTERM = {"groupqueue.common.os_signals.DUPLICATE_SIGTERM_SECONDS": 0}
"""Makes a second SIGTERM force the exit, however soon it follows the first."""
REPOSITORY = Path(__file__).parents[2]


class Worker:
    """A `run_group_workers` subprocess and its children."""

    def __init__(
        self,
        options: Iterable[object],
        environment: dict[str, str],
        *,
        launcher: Iterable[str] = (),
    ) -> None:
        command = [sys.executable, "-m", "django", "run_group_workers", *map(str, options)]
        start = subprocess.Popen if launcher or ALL else WarmProcess
        self._process = start(
            [*launcher, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=REPOSITORY,
            env={**os.environ, **environment},
            # Use a separate process group so that its signals don't reach pytest.
            start_new_session=True,
        )
        guardian.watch(self.pid)
        self.has_ended = False
        """Whether a wait has seen all processes exit, so that their output is complete."""
        self._printed: list[bytes] = []
        self._logged: list[bytes] = []
        self._readers = [
            self._read(self._process.stdout, self._printed),
            self._read(self._process.stderr, self._logged),
        ]

    @property
    def pid(self) -> int:
        """The pid of the supervisor, or of its launcher."""
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the supervisor is running."""
        return self._process.poll() is None

    @property
    def printed(self) -> str:
        """The output on stdout. Until the worker has ended, only a wait can read it."""
        if not self.has_ended:
            require_waiting("the output of a running worker")
        return b"".join(self._printed).decode()

    @property
    def log(self) -> str:
        """The output on stderr. Until the worker has ended, only a wait can read it."""
        if not self.has_ended:
            require_waiting("the log of a running worker")
        return b"".join(self._logged).decode()

    def signal(self, number: int = signal.SIGTERM) -> None:
        """Signal only the supervisor, as `kill` and service managers do."""
        self._process.send_signal(number)

    def signal_all(self, number: int) -> None:
        """Signal the whole process group, as a terminal does on Ctrl-C."""
        os.killpg(self.pid, number)

    def kill_supervisor(self) -> None:
        """Kill only the supervisor, leaving its children running."""
        self._process.kill()
        self._process.wait()

    def wait_for_printed(self, text: str) -> None:
        """Wait until the text appears on stdout."""
        wait_until(lambda: text in self.printed, f"{text!r} on stdout")

    def wait_for_logged(self, text: str, *, times: int = 1) -> str:
        """Wait until the text has appeared on stderr `times` times.

        Return the log up to the end of that line.
        """
        wait_until(lambda: self.log.count(text) >= times, f"{text!r} in the log")
        *earlier, rest = b"".join(self._logged).decode().split(text, times)
        return text.join([*earlier, rest.partition("\n")[0]])

    def stop(self) -> Self:
        """Shut the worker down and wait for it, so that its output and traces can be read."""
        self.request_stop()
        self.wait()
        return self

    def wait(self, seconds: float = TIMEOUT_SECONDS) -> int:
        """Wait for all processes to exit, and return the supervisor's exit code."""
        wait_until(lambda: not self.is_running, "the worker to exit", seconds=seconds)
        self.wait_until_gone(seconds)
        return self._process.returncode

    def wait_until_gone(self, seconds: float = TIMEOUT_SECONDS) -> None:
        """Wait until every process has exited and closed its output pipes."""
        wait_until(
            lambda: not any(reader.is_alive() for reader in self._readers),
            "all worker processes to exit",
            seconds=seconds,
        )
        self.has_ended = True

    def request_stop(self) -> None:
        """Send SIGTERM if the supervisor is running."""
        if self.is_running:
            self.signal()

    def close(self) -> None:
        """Wait briefly, then kill any remaining processes."""
        with contextlib.suppress(TimeoutError):
            self.wait_until_gone(seconds=3)
        # The group id can't be reused while a member is alive or the supervisor hasn't been reaped.
        if any(reader.is_alive() for reader in self._readers) or self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()
        for reader in self._readers:
            reader.join(5)
        self.has_ended = True
        guardian.unwatch(self.pid)

    def _read(self, pipe: IO[bytes] | None, chunks: list[bytes]) -> threading.Thread:
        def read() -> None:
            if pipe is not None:
                with pipe:
                    while chunk := pipe.read1(65536):  # type: ignore[attr-defined]
                        chunks.append(chunk)

        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        return reader


class WorkerHarness:
    """A test's private queue, with its workers and their traces."""

    def __init__(self, url: str, directory: Path, settings: Any) -> None:
        self.queue = f"test-{uuid.uuid4().hex[:12]}"
        self.traces = Traces(directory, lambda: all(worker.has_ended for worker in self.workers))
        self.directory = directory
        self.config = ProcessConfig(directory=str(directory))
        self.workers: list[Worker] = []
        self.client = redis.Redis.from_url(url, retry=None)
        self._url = url
        self._settings = settings
        self.add_queue(self.queue)

    # Setup --------------------------------------------------------------------------------

    def add_queue(self, name: str, **keys: Any) -> None:
        """Add a queue to the settings, by default on this harness's server."""
        defaults = {
            "CONNECTION": self._url,
            # Long enough for a loaded machine. Leases are renewed every 2 s. Tests use
            # `expire_lease` or `wait_until_reaped` instead of waiting for expiry.
            "VISIBILITY_TIMEOUT": 6,
            "BACKOFF": (0.05, 0.2),
        }
        self.config.queues[name] = defaults | keys
        self._settings.GROUPQUEUE = suite.GROUPQUEUE | self.config.queues

    def configure(self, **keys: Any) -> None:
        """Override settings of the main queue."""
        self.add_queue(self.queue, **self.config.queues[self.queue] | keys)

    def connect_workers_via(self, url: str) -> None:
        """Make the workers connect through another URL, such as a proxy's.

        The test's own connection is unaffected.
        """
        self.config.queues[self.queue] = self.config.queues[self.queue] | {"CONNECTION": url}

    def add_app(self, name: str, handlers: str) -> Path:
        """Create an app with the given handlers.py, and install it in workers started later."""
        app = self.directory / "apps" / name
        app.mkdir(parents=True)
        (app / "__init__.py").write_text('"""A temporary test app."""\n')
        (app / "handlers.py").write_text(handlers)
        self.config.apps.append(name)
        return app / "handlers.py"

    def start_worker(
        self,
        *options: object,
        queues: Iterable[str] | None = None,
        launcher: Iterable[str] = (),
    ) -> Worker:
        """Start a worker, by default on the main queue. `launcher` is a command prefix."""
        names = [self.queue] if queues is None else list(queues)
        worker = Worker([*names, *options], self.environment(), launcher=launcher)
        self.workers.append(worker)
        return worker

    def environment(self) -> dict[str, str]:
        """Write the current configuration and return the environment for a worker."""
        return {
            "DJANGO_SETTINGS_MODULE": "tests.worker.settings",
            CONFIG_ENV_VAR: str(self.config.write()),
            "PYTHONPATH": str(self.directory / "apps"),
        }

    # Actions and waits --------------------------------------------------------------------

    def publish(
        self,
        topic: str,
        group: str = "g",
        *,
        priority: int | None = None,
        width: int | None = None,
        queue: str = "",
        options: Mapping[str, Any] = MappingProxyType({}),
        **payload: Any,
    ) -> str:
        """Publish a message and return its id. `options` are passed to `publish()`."""
        return publish(
            topic,
            payload,
            group=group,
            queue=queue or self.queue,
            priority=priority,
            width=width,
            on_commit=False,
            **options,
        )

    def kill(self, pid: int) -> None:
        """Kill a worker process and wait until the supervisor has expired its leases."""
        os.kill(pid, signal.SIGKILL)
        self.wait_until_reaped(pid)

    def wait_until_reaped(self, pid: int) -> None:
        """Wait until a process has exited and the supervisor has expired its leases."""
        wait_until(lambda: not _is_alive(pid), f"process {pid} to exit")

        def has_no_leases(snapshot: Snapshot) -> bool:
            return not any(f":{pid}:" in lease.holder for lease in snapshot.leased)

        self.wait_until(has_no_leases, f"the leases of process {pid} to expire")

    def publish_suspect(self, topic: str, group: str, **payload: Any) -> str:
        """Publish a message and lease it to a nonexistent worker.

        Call `expire_lease` to end the lease, which counts as a crash.
        """
        message_id = self.publish(topic, group, **payload)
        assert get_transport(self.queue).claim("dead-worker", 3600) is not None
        return message_id

    def expire_lease(self, group: str) -> None:
        """Expire a group's lease immediately."""
        with self.client.pipeline(transaction=True) as pipeline:
            pipeline.zadd(self.keys.ready(0), {group: 0})
            pipeline.delete(self.keys.lock(group))
            pipeline.execute()

    def publish_numbered(
        self, topic: str, groups: Iterable[str], count: int, *, width: int | None = None
    ) -> None:
        """Publish `count` numbered messages to each group, interleaving the groups."""
        names = list(groups)
        messages = [
            Outgoing(topic, {"n": n}, group=group, width=width)
            for n in range(count)
            for group in names
        ]
        publish_many(messages, queue=self.queue, on_commit=False)

    def open_gate(self, name: str = "gate") -> None:
        """Create a gate file, which unblocks all handlers that wait for it."""
        (self.directory / f"gate-{name}").touch()

    def stop_workers(self) -> None:
        """Open all gates and shut the workers down, so that their output and traces can be read."""
        self.open_gate(ALL_GATES)
        for worker in self.workers:
            worker.request_stop()
        for worker in self.workers:
            worker.wait()

    def wait_for_started(self, count: int = 1, **details: Any) -> list[Trace]:
        """Wait for `count` matching handlers to start, and return their traces."""
        return self.traces.wait_for("started", count, **details)

    def wait_for_ended(
        self, count: int = 1, *, seconds: float = TIMEOUT_SECONDS, **details: Any
    ) -> list[Any]:
        """Wait for `count` matching handlers to finish, and return their traces."""
        return self.traces.wait_for("ended", count, seconds=seconds, **details)

    def wait_for_probe(self, group: str) -> Trace:
        """Handle one more message in a group, and return a trace that follows the earlier ones."""
        return self.wait_for_ended(id=self.publish("note", group))[0]

    def wait_for_processes(self, count: int = 1) -> list[int]:
        """Wait for `count` worker processes to send `worker_started`, and return their pids.

        They may still be starting up, so the supervisor can count a kill as a failed start. To
        rule that out, wait until the process has handled a message.
        """
        return [trace.pid for trace in self.traces.wait_for("worker_started", count)]

    def wait_until(self, condition: Callable[[Snapshot], object], description: str) -> Snapshot:
        """Return the first snapshot of the queue for which the condition holds."""
        seen: list[Snapshot] = []

        def holds() -> bool:
            seen[:] = [self.snapshot()]
            return bool(condition(seen[0]))

        wait_until(holds, description)
        return seen[0]

    def wait_until_idle(self, workers: int = 1) -> None:
        """Wait until `workers` processes are listening for wake-up signals."""

        def are_waiting() -> bool:
            clients = self.client.client_list(_type="normal")
            waiting = [
                client for client in clients if client["cmd"] == "blpop" and "b" in client["flags"]
            ]
            return len(waiting) >= workers

        wait_until(are_waiting, f"{workers} idle workers")

    def wait_for_renewal(self, group: str = "g") -> None:
        """Wait until a group's current lease is renewed."""
        lease = self.group(group)

        def is_renewed() -> bool:
            current = self.group(group)
            assert current.token == lease.token, f"{group!r} has another lease"
            return bool(lease.due_at and current.due_at and lease.due_at < current.due_at)

        wait_until(is_renewed, f"a renewal of {group!r}")

    def wait_until_drained(self, seconds: float = TIMEOUT_SECONDS) -> None:
        """Wait until the queue is empty."""
        wait_until(lambda: self.backlog() == 0, "an empty queue", seconds=seconds)

    # Inspection ---------------------------------------------------------------------------

    @property
    def keys(self) -> ShardKeys:
        """The Redis keys of the main queue."""
        return ShardKeys(shard_prefix(self.queue))

    def snapshot(self, queue: str = "") -> Snapshot:
        """Return the state of the queue."""
        return get_queue(queue or self.queue).snapshot(limit=200)

    def backlog(self, queue: str = "") -> int:
        """Return how many messages the queue holds."""
        return sum(tier.messages for tier in self.snapshot(queue).tiers)

    def group(self, name: str = "g", queue: str = "") -> GroupView:
        """Return the state of a group that has messages."""
        snapshot = self.snapshot(queue)
        views = (*snapshot.waiting, *snapshot.leased, *snapshot.parked, *snapshot.held)
        return next(view for view in views if view.group == name)

    def dead_letters(self, group: str | None = None, queue: str = "") -> list[dict[str, str]]:
        """Return the dead letters, oldest first, optionally for a single group."""
        keys = ShardKeys(shard_prefix(queue or self.queue))
        entries: Any = self.client.xrange(keys.named("dead"))
        letters = [
            {name.decode(): value.decode(errors="replace") for name, value in fields.items()}
            for _, fields in entries
        ]
        return [letter for letter in letters if group in (None, letter["group"])]

    # Teardown -----------------------------------------------------------------------------

    def close(self) -> None:
        """Stop the workers and print their output, which pytest shows on failure."""
        self.open_gate(ALL_GATES)
        for worker in self.workers:
            worker.request_stop()
        for number, worker in enumerate(self.workers, 1):
            worker.close()
            sys.stdout.write(f"--- worker {number} printed\n{worker.printed}")
            sys.stdout.write(f"--- worker {number} logged\n{worker.log}")
        self.client.close()


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
