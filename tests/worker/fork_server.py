"""How does a worker start in milliseconds? Its processes are forked from one that has all imported.

Most of a worker's start is the import of Django and the driver, twice: for the supervisor and for
its child. One process of the suite, the nursery, has done that and does nothing but fork.
`WarmProcess` asks it for a process, and has as much of `subprocess.Popen` as workers and tests
use. `make test-all` starts workers as programs, as users do.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import functools
import gc
import importlib
import json
import os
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

ADDRESS = "GROUPQUEUE_TEST_NURSERY"
# Nothing that needs Django's settings or registry: those are each worker's own.
IMPORTED = (
    "asgiref.sync",
    "ctypes",
    "django.contrib.auth.hashers",
    "django.core.management.commands.check",
    "django.db.backends.sqlite3.base",
    "django.db.models",
    "django.views.debug",
    "groupqueue.checks",
    "groupqueue.management.commands.run_group_workers",
    "groupqueue.transport.connections",
    "multiprocessing",
    "redis.asyncio",
    "tests.worker.traces",
)
# Numbers of descriptors from here on are free for a moment's use.
HIGH = 500
NUMBER = 8
"""Bytes of a pid or an exit code on the way to who has asked for the process."""


class WarmProcess:
    """A process that the nursery has forked; it is waited for as a child is."""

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
        with contextlib.ExitStack() as theirs:
            ends = []
            for number, wanted in enumerate((stdin, stdout, stderr)):
                files[number], end = _standard_file(number, wanted)
                ends.append(end)
                if wanted is not None:
                    theirs.callback(os.close, files[number])
            self.stdin, self.stdout, self.stderr = ends
            request = {
                "command": list(command),
                "files": list(files),
                "environment": {**(os.environ if env is None else env), ADDRESS: nursery_address()},
                "folder": str(cwd or Path.cwd()),
                "group": 0 if start_new_session else os.getpgrp(),
                "blocked": list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ()))),
            }
            self._line = socket.socket(socket.AF_UNIX)
            self._line.connect(nursery_address())
            socket.send_fds(self._line, [json.dumps(request).encode() + b"\n"], files.values())
            self.pid = int.from_bytes(self._line.recv(NUMBER))
            weakref.finalize(self, self._line.close)

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code once it has ended; any thread may wait."""
        if not select.select([self._line], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        told = self._line.recv(NUMBER, socket.MSG_PEEK)
        self.returncode = int.from_bytes(told, signed=True) if told else -signal.SIGKILL
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit code, None while it runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """End it at once."""
        self.send_signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for end in filter(None, (self.stdin, self.stdout, self.stderr)):
            end.close()
        self.wait()


def _standard_file(number: int, wanted: int | None) -> tuple[int, IO[bytes] | None]:
    """Return the descriptor that the process gets as standard input (0), output or error, and
    the other end of it if that is a pipe."""
    if wanted is None:
        return number, None
    if wanted == subprocess.DEVNULL:
        return os.open(os.devnull, os.O_RDWR), None
    reading, writing = os.pipe()
    return (writing, os.fdopen(reading, "rb")) if number else (reading, os.fdopen(writing, "wb"))


@functools.cache
def nursery_address() -> str:
    """Return where the nursery listens; start it if this process is the first to ask."""
    if ADDRESS not in os.environ:
        folder = tempfile.TemporaryDirectory(prefix="groupqueue-")
        os.environ[ADDRESS] = f"{folder.name}/nursery"
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.worker.fork_server"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert process.stdout is not None
        process.stdout.readline()
        atexit.register(folder.cleanup)
        # The end of its input ends it, and all that it has forked, whatever ends the suite.
        atexit.register(process.communicate)
    return os.environ[ADDRESS]


# In the nursery ------------------------------------------------------------------------------


def main() -> None:
    """Fork until standard input ends; in a forked process, be the program asked for."""
    for name in IMPORTED:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()
    if request := _fork_when_asked():
        _become(request)


def _fork_when_asked() -> dict[str, Any] | None:
    """Return a request in the process forked for it, None in the nursery at its end."""
    children: dict[int, socket.socket] = {}
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(os.environ[ADDRESS])
    listener.listen(64)
    bell, ring = os.pipe()
    os.set_blocking(ring, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(ring, warn_on_full_buffer=False)
    os.write(1, b"ready\n")
    while True:
        ready, _, _ = select.select([0, bell, listener], [], [])
        if 0 in ready:
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            return None
        if bell in ready:
            os.read(bell, 4096)
            while children and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                code = os.waitstatus_to_exitcode(ended[1])
                with children.pop(ended[0]) as line, contextlib.suppress(OSError):
                    line.send(code.to_bytes(NUMBER, signed=True))
        if listener in ready:
            line, _ = listener.accept()
            text, files, _, _ = socket.recv_fds(line, 1 << 20, 64)
            while not text.endswith(b"\n"):
                text += line.recv(1 << 20)
            if pid := os.fork():
                children[pid] = line
                line.send(pid.to_bytes(NUMBER))
                for number in files:
                    os.close(number)
                continue
            for opened in (listener, line, *children.values()):
                opened.close()
            os.close(bell)
            os.close(ring)
            request: dict[str, Any] = json.loads(text)
            _take(dict(zip(request["files"], files, strict=True)))
            return request


def _take(files: dict[int, int]) -> None:
    """Give the descriptors received the numbers that they are wanted under."""
    high = {}
    for wanted, received in files.items():
        high[wanted] = fcntl.fcntl(received, fcntl.F_DUPFD, HIGH)
        os.close(received)
    for wanted, number in high.items():
        os.dup2(number, wanted)
        os.close(number)


def _become(request: dict[str, Any]) -> None:
    """Run the program as if it had been started."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    # Only now: signals for the group are held back as long as its founder wants.
    os.setpgid(0, request["group"])
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    sys.path[1:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    supervisor = importlib.import_module("groupqueue.worker.supervisor.main")
    supervisor.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": WarmProcess})  # type: ignore[attr-defined]
    sys.orig_argv = request["command"]
    words = [word for word in request["command"][1:] if not word.startswith(("-W", "-X"))]
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = words
        runpy.run_path(words[0], run_name="__main__")


if __name__ == "__main__":
    main()
