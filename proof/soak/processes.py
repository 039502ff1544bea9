"""Start, restart and clean up the workers, publishers and operators of a run."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Literal

from proof.soak.config import CONFIG_ENV_VAR, RunConfig
from support.servers import guardian

Role = Literal["worker", "publisher", "operator", "canceller"]

REPOSITORY = Path(__file__).parents[2]
POLL_SECONDS = 0.2
EXIT_TIMEOUT_SECONDS = 60.0
STACK_DUMP_SECONDS = 0.5

WORKER_COMMAND = ("manage.py", "run_group_workers")
WORKERS = (
    ("--processes=2", "--concurrency=4"),
    ("--processes=1", "--concurrency=1", "--visibility=3"),
    ("--processes=1", "--concurrency=8", "--batch=20"),
)
COMMON_WORKER_OPTIONS = ("--shutdown-timeout=3",)
PUBLISHERS = 2


def environment(config: RunConfig) -> dict[str, str]:
    """Return the environment variables for a process of the run."""
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": config.settings,
        "PYTHONPATH": os.pathsep.join(path for path in (str(REPOSITORY), *sys.path) if path),
        CONFIG_ENV_VAR: str(config.path),
    }


class Actor:
    """A worker, publisher or operator process that is restarted if it exits early."""

    def __init__(
        self,
        role: Role,
        name: str,
        command: Sequence[str],
        config: RunConfig,
        *,
        processes: int = 1,
    ) -> None:
        self.role = role
        self.name = name
        self.processes = processes
        """Number of worker processes that this actor runs."""
        self.starts = 0
        self.should_run = True
        self._command = [sys.executable, *command]
        self._environment = environment(config)
        self._log = Path(config.folder) / f"{name}.log"
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The pid, or None if the process is not running."""
        with self._lock:
            process = self._process
            return process.pid if process is not None and process.poll() is None else None

    def ensure_running(self) -> None:
        """Start the process if it should be running but isn't."""
        with self._lock:
            if self._process is not None and self._process.poll() is not None:
                guardian.unwatch(self._process.pid)
                self._process = None
            if self._process is None and self.should_run:
                with self._log.open("ab") as log:
                    self._process = subprocess.Popen(
                        self._command,
                        stdin=subprocess.DEVNULL,
                        stdout=log,
                        stderr=log,
                        cwd=REPOSITORY,
                        env=self._environment,
                        # Only the harness should receive Ctrl-C. It then stops its children.
                        start_new_session=True,
                    )
                guardian.watch(self._process.pid)
                self.starts += 1

    def signal(self, number: int) -> bool:
        """Send a signal. Return False if the process has exited."""
        with self._lock:
            process = self._process
            if process is None or process.poll() is not None:
                return False
            process.send_signal(number)  # Not reaped yet, so the pid cannot have been reused.
            return True

    def join(self, deadline: float) -> bool:
        """Wait for the process to exit. If the deadline passes, kill it and return False."""
        self.should_run = False
        with self._lock:
            process, self._process = self._process, None
        if process is None:
            return True
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
            return True
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGUSR1)  # Dump its stacks to the log.
            time.sleep(STACK_DUMP_SECONDS)
            process.kill()
            process.wait()
            return False
        finally:
            guardian.unwatch(process.pid)


class Child:
    """A supervisor's worker process, referenced by a pidfd to guard against pid reuse."""

    def __init__(self, pid: int, parent: int) -> None:
        """Open a handle to `pid`. Raise ProcessLookupError if it isn't a child of `parent`."""
        self.pid = pid
        self._descriptor = os.pidfd_open(pid)
        if pid not in get_child_pids(parent):
            os.close(self._descriptor)
            raise ProcessLookupError(f"process {pid} is not a child of {parent}")

    def signal(self, number: int) -> bool:
        """Send a signal. Return False if the process has exited."""
        try:
            signal.pidfd_send_signal(self._descriptor, number)
        except ProcessLookupError:
            return False
        return True

    def close(self) -> None:
        os.close(self._descriptor)


class Processes:
    """The workers, publishers and operators of a run."""

    def __init__(
        self,
        config: RunConfig,
        *,
        workers: Sequence[Sequence[str]] = WORKERS,
        operators: int = 1,
        cancellers: int = 0,
        package: str = "proof.soak",
    ) -> None:
        """Set up the actors, using the modules in `package` that are named after their roles."""
        self._actors = [
            *(_make_worker(config, number, options) for number, options in enumerate(workers)),
            *(_make_actor(package, "publisher", number, config) for number in range(PUBLISHERS)),
            *(_make_actor(package, "operator", number, config) for number in range(operators)),
            *(_make_actor(package, "canceller", number, config) for number in range(cancellers)),
        ]
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name="watcher", daemon=True)
        self._orphans: list[Child] = []

    def start(self) -> None:
        """Start all actors, and restart any that exit."""
        self._watcher.start()

    def with_role(self, *roles: Role) -> list[Actor]:
        """Return the actors with any of the given roles."""
        return [actor for actor in self._actors if actor.role in roles]

    @property
    def restarts(self) -> int:
        """The total number of restarts."""
        return sum(max(0, actor.starts - 1) for actor in self._actors)

    @contextlib.contextmanager
    def workers(self) -> Iterator[list[Child]]:
        """Yield handles to all worker processes."""
        children = self._open_children(self.with_role("worker"))
        try:
            yield children
        finally:
            for child in children:
                child.close()

    def kill_supervisor(self, actor: Actor) -> bool:
        """Kill a supervisor. Its children detect this and exit."""
        # Keep handles to the orphans so that they can be cleaned up.
        self._orphans += self._open_children([actor])
        return actor.signal(signal.SIGKILL)

    def stop(self, *roles: Role) -> list[str]:
        """Stop actors with SIGTERM. Return the names of those that had to be killed."""
        actors = self.with_role(*roles)
        for actor in actors:
            actor.should_run = False
            actor.signal(signal.SIGTERM)
        deadline = time.monotonic() + EXIT_TIMEOUT_SECONDS
        return [actor.name for actor in actors if not actor.join(deadline)]

    def close(self) -> None:
        """Kill all remaining processes."""
        self._closed.set()
        if self._watcher.is_alive():
            self._watcher.join()
        children = self._open_children(self.with_role("worker")) + self._orphans
        self._orphans = []
        for actor in self._actors:
            actor.should_run = False
            actor.signal(signal.SIGKILL)
        for actor in self._actors:
            actor.join(time.monotonic() + EXIT_TIMEOUT_SECONDS)
        for child in children:
            child.signal(signal.SIGKILL)
            child.close()

    def _watch(self) -> None:
        while True:
            for actor in self._actors:
                actor.ensure_running()
            if self._closed.wait(POLL_SECONDS):
                return

    def _open_children(self, supervisors: Iterable[Actor]) -> list[Child]:
        children = []
        for actor in supervisors:
            parent = actor.pid
            for pid in get_child_pids(parent) if parent else ():
                with contextlib.suppress(ProcessLookupError):
                    children.append(Child(pid, parent or 0))
        return children


def get_child_pids(pid: int) -> list[int]:
    """Return the pids of a process's children, or an empty list if it has exited."""
    children: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += map(int, path.read_text().split())
    return children


def _make_worker(config: RunConfig, number: int, options: Sequence[str]) -> Actor:
    name = f"worker-{number}"
    command = [*WORKER_COMMAND, config.queue, f"--name={name}", *COMMON_WORKER_OPTIONS, *options]
    [processes] = [
        int(option.partition("=")[2]) for option in options if option.startswith("--processes=")
    ]
    return Actor("worker", name, command, config, processes=processes)


def _make_actor(package: str, role: Role, number: int, config: RunConfig) -> Actor:
    name = f"{role}-{number}"
    return Actor(role, name, ("-m", f"{package}.{role}", name), config)
