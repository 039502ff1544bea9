"""Start workers and other Python programs quickly by forking them from a preloaded process.

Most of a worker's startup time goes to importing Django and redis-py, in both the supervisor and
its child. The fork server imports them once. `WarmProcess` requests a fork and implements the parts
of `subprocess.Popen` that workers and tests use. `make test-all` starts processes normally,
and so must a test of what a program imports.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import importlib.metadata
import importlib.util
import json
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any, Self

from django.core.exceptions import ImproperlyConfigured

from groupqueue import worker
from groupqueue.transport import scripts
from support.servers import ALL
from tests import delays, network_guard

ADDRESS_ENV_VAR = "GROUPQUEUE_TEST_NURSERY"
FULL_SHUTDOWN_ENV_VAR = "GROUPQUEUE_TEST_FULL_SHUTDOWN"
"""If set, forked processes don't skip the last part of the interpreter's shutdown."""
# These must not need Django's settings or app registry, which differ between workers.
PRELOADED_MODULES = (
    "asgiref.sync",
    "ctypes",
    "django.contrib.auth.hashers",
    "django.core.cache.backends.locmem",
    "django.core.management.commands.check",
    "django.core.management.commands.makemigrations",
    "django.core.management.commands.migrate",
    "django.core.management.commands.shell",
    "django.db.backends.sqlite3.base",
    "django.db.models",
    "django.test",
    "django.utils.translation.reloader",
    "django.views.csrf",
    "django.views.debug",
    "groupqueue.apps",
    "groupqueue.checks",
    "groupqueue.management.commands.run_group_workers",
    "groupqueue.publishing",
    "groupqueue.transport.connections",
    "multiprocessing",
    "redis.asyncio",
    "tests.worker.process_config",
    "tests.worker.traces",
)
PRELOADED_IF_INSTALLED = ("django_tasks", "psycopg")
INT_BYTES = 8
"""The size of a pid or exit code sent to the client."""


def run_python(
    *arguments: str, env: dict[str, str] | None = None, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run Python with a script, `-m` or `-c`, and return its exit code and output."""
    command = [sys.executable, *arguments]
    start = subprocess.Popen if ALL else WarmProcess
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        streams = {"stdout": stdout.fileno(), "stderr": stderr.fileno()}
        process = start(command, env=env, cwd=cwd, start_new_session=True, **streams)
        try:
            code = process.wait()
        finally:
            process.kill()
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(command, code, stdout.read(), stderr.read())


class WarmProcess:
    """A `Popen`-like handle for a process created by the fork server."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        stdin: int | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
        pass_fds: Iterable[int] = (),
        env: dict[str, str] | None = None,
        cwd: Path | None = None,
        start_new_session: bool = False,
    ) -> None:
        self.args = command
        self.returncode: int | None = None
        files = {number: number for number in pass_fds}
        with contextlib.ExitStack() as child_fds:
            ends = []
            for number, target in enumerate((stdin, stdout, stderr)):
                files[number], end = _standard_file(number, target)
                ends.append(end)
                if target is not None:
                    child_fds.callback(os.close, files[number])
            self.stdin, self.stdout, self.stderr = ends
            request = {
                "command": list(command),
                "files": list(files),
                "environment": {
                    **(os.environ if env is None else env),
                    ADDRESS_ENV_VAR: get_server_address(),
                },
                "folder": str(cwd or Path.cwd()),
                "group": 0 if start_new_session else os.getpgrp(),
                "blocked": list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ()))),
            }
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.connect(get_server_address())
            socket.send_fds(self._socket, [json.dumps(request).encode() + b"\n"], files.values())
            self.pid = int.from_bytes(self._socket.recv(INT_BYTES))
            weakref.finalize(self, self._socket.close)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process and return its exit code. Thread-safe."""
        try:
            if not select.select([self._socket], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            data = self._socket.recv(INT_BYTES, socket.MSG_PEEK)
        except (OSError, ValueError):
            if self.returncode is None:
                raise
            # Another thread saw the exit first, and interpreter shutdown has closed the socket.
            return self.returncode
        self.returncode = int.from_bytes(data, signed=True) if data else -signal.SIGKILL
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is running."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def send_signal(self, number: int) -> None:
        """Send a signal if the process is running."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for end in filter(None, (self.stdin, self.stdout, self.stderr)):
            end.close()
        self.wait()


def _standard_file(number: int, target: int | None) -> tuple[int, IO[bytes] | None]:
    """Open a standard stream for the child process.

    Return the child's file descriptor, and the parent's end of the pipe or None if there is no
    pipe.
    """
    if target is None:
        return number, None
    if target == subprocess.DEVNULL:
        return os.open(os.devnull, os.O_RDWR), None
    if target != subprocess.PIPE:
        return os.dup(target), None
    read_fd, write_fd = os.pipe()
    return (write_fd, os.fdopen(read_fd, "rb")) if number else (read_fd, os.fdopen(write_fd, "wb"))


@functools.cache
def get_server_address() -> str:
    """Return the fork server's socket path, starting the server if needed."""
    if ADDRESS_ENV_VAR not in os.environ:
        folder = tempfile.TemporaryDirectory(prefix="groupqueue-")
        os.environ[ADDRESS_ENV_VAR] = f"{folder.name}/fork-server"
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.worker.fork_server"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
            start_new_session=True,
        )
        assert process.stdout is not None
        process.stdout.readline()
        atexit.register(folder.cleanup)
        # On EOF the server kills its children and exits, even if the test run crashes.
        atexit.register(process.communicate)
    return os.environ[ADDRESS_ENV_VAR]


# Server process ---------------------------------------------------------------------------


def main() -> None:
    """Serve fork requests until EOF. In a forked process, run the requested program."""
    codes: list[object] = []
    atexit.register(_exit_early, codes)  # Registered first, so that it runs last.
    _preload()
    gc.collect()
    gc.freeze()
    try:
        if request := _serve():
            _run_command(request)
        sys.exit(0)
    except SystemExit as error:
        codes.append(error.code)
        raise


def _preload() -> None:
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    # redis-py looks up its own version for each connection.
    importlib.metadata.version = functools.cache(importlib.metadata.version)
    importlib.metadata.version("redis")
    for name in (*PRELOADED_MODULES, *filter(importlib.util.find_spec, PRELOADED_IF_INSTALLED)):
        importlib.import_module(name)
    for module in pkgutil.walk_packages(worker.__path__, f"{worker.__name__}."):
        if module.name.startswith("groupqueue.worker.tasks."):
            continue  # These would register handlers.
        with contextlib.suppress(ImproperlyConfigured):  # A few of them need settings.
            importlib.import_module(module.name)
    for name in scripts.names():
        scripts.load(name, shebang=True)
    network_guard.install()
    delays.install()


def _exit_early(codes: list[object]) -> None:
    """Skip the deletion of all modules and objects, which costs a third of a short process."""
    if codes and isinstance(codes[0], int) and FULL_SHUTDOWN_ENV_VAR not in os.environ:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(codes[0])


def _serve() -> dict[str, Any] | None:
    """Fork a child for each request.

    In a child, return the request. In the server, return None when it reaches EOF.
    """
    children: dict[int, socket.socket] = {}
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(os.environ[ADDRESS_ENV_VAR])
    listener.listen(64)
    wakeup_read_fd, wakeup_write_fd = os.pipe()
    os.set_blocking(wakeup_write_fd, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
    os.write(1, b"ready\n")
    while True:
        ready, _, _ = select.select([0, wakeup_read_fd, listener], [], [])
        if 0 in ready:
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            return None
        if wakeup_read_fd in ready:
            os.read(wakeup_read_fd, 4096)
            while children and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                code = os.waitstatus_to_exitcode(ended[1])
                with children.pop(ended[0]) as client, contextlib.suppress(OSError):
                    client.send(code.to_bytes(INT_BYTES, signed=True))
        if listener in ready:
            client, _ = listener.accept()
            text, files, _, _ = socket.recv_fds(client, 1 << 20, 64)
            while not text.endswith(b"\n"):
                text += client.recv(1 << 20)
            if pid := os.fork():
                children[pid] = client
                client.send(pid.to_bytes(INT_BYTES))
                for number in files:
                    os.close(number)
                continue
            for opened in (listener, client, *children.values()):
                opened.close()
            os.close(wakeup_read_fd)
            os.close(wakeup_write_fd)
            request: dict[str, Any] = json.loads(text)
            _install_fds(dict(zip(request["files"], files, strict=True)))
            return request


def _install_fds(files: dict[int, int]) -> None:
    """Renumber the received file descriptors as requested."""
    # Move each one to a number that isn't a target. There may be none above the highest target,
    # because macOS only allows 256 open files by default.
    temporary = {}
    for target, received in files.items():
        number = received
        while number in files:
            number = os.dup(received)
        temporary[target] = number
    for target, number in temporary.items():
        os.dup2(number, target)  # This closes any copy that was left there above.
        os.close(number)


def _run_command(request: dict[str, Any]) -> None:
    """Run the requested command as if in a new interpreter."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    # Join the process group only after the signal mask is set.
    os.setpgid(0, request["group"])
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    sys.path[:0] = filter(None, [os.getcwd(), *os.environ.get("PYTHONPATH", "").split(os.pathsep)])
    spawning = importlib.import_module("groupqueue.worker.supervisor.spawning")
    spawning.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": WarmProcess})  # type: ignore[attr-defined]
    sys.orig_argv = request["command"]
    arguments = request["command"][1:]
    while arguments[0].startswith(("-W", "-X")):
        del arguments[0]
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    elif arguments[0] == "-c":
        sys.argv = ["-c", *arguments[2:]]
        exec(arguments[1], {"__name__": "__main__"})
    else:
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    main()
