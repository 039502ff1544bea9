"""How does the runner start a peer's program, read its output, and make sure that it ends?"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from typing import IO, Any, NamedTuple

from benchmarks.peers.base_program import JOB_VARIABLE
from benchmarks.peers.environments import ROOT, Environment

STOP_SECONDS = 5.0


class ProgramFailed(Exception):
    """A program ended early, or printed no result in time; the text is the end of its output."""


class Program:
    """A running program, which prints its results as lines of JSON."""

    def __init__(self, process: subprocess.Popen[str], log: IO[bytes]) -> None:
        self.pid = process.pid
        self._process = process
        self._log = log
        self._direct: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def hear(self, seconds: float) -> dict[str, Any]:
        """Return its next line; raise ProgramFailed when none comes in time."""
        try:
            result = self._direct.get(timeout=seconds)
        except queue.Empty:
            raise ProgramFailed(f"nothing for {seconds:.0f} s. {self.end_of_log()}") from None
        if result is None:
            raise ProgramFailed(self.end_of_log())
        return result

    def close(self) -> None:
        """Close its pipes, once it has ended."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        # The reader ends when no process has the other end of the pipe.
        self._reader.join(STOP_SECONDS)

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                # A peer may print other lines as well.
                with contextlib.suppress(ValueError):
                    result = json.loads(line)
                    if isinstance(result, dict):
                        self._direct.put(result)
        self._direct.put(None)

    def end_of_log(self) -> str:
        """Return the last lines that it wrote to stderr."""
        self._log.seek(0)
        lines = self._log.read().decode(errors="replace").strip().splitlines()
        return " / ".join(lines[-3:]) or "it ended without a word"


@contextlib.contextmanager
def running(environment: Environment, job: NamedTuple) -> Iterator[Program]:
    """Run a program; on leaving, it and all that it has started are ended."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            environment.command,
            cwd=ROOT,
            env=environment.variables | {JOB_VARIABLE: json.dumps(job._asdict())},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            # A process group for the program and its children alone; its id is the program's pid.
            start_new_session=True,
        )
        started = Program(process, log)
        try:
            yield started
        finally:
            # The queue's data is not needed any more. The pid is still the program's: no other
            # process can get it before `wait`.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            started.close()
