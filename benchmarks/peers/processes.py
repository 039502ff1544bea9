"""Start a peer's program, read its results and clean up its processes."""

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
    """A program exited early or timed out. The message includes the end of its stderr."""


class Program:
    """A running program, which prints its results as lines of JSON."""

    def __init__(self, process: subprocess.Popen[str], log: IO[bytes]) -> None:
        self.pid = process.pid
        self._process = process
        self._log = log
        self._results: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def read_result(self, seconds: float) -> dict[str, Any]:
        """Return the next result. Raise ProgramFailed on timeout or if the program has exited."""
        try:
            result = self._results.get(timeout=seconds)
        except queue.Empty:
            raise ProgramFailed(f"timed out after {seconds:.0f} s. {self.stderr_tail()}") from None
        if result is None:
            raise ProgramFailed(self.stderr_tail())
        return result

    def close(self) -> None:
        """Close the pipes. Call this after the program has exited."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        # The reader finishes once every process has closed the write end of the pipe.
        self._reader.join(STOP_SECONDS)

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                # A peer may print other lines as well.
                with contextlib.suppress(ValueError):
                    result = json.loads(line)
                    if isinstance(result, dict):
                        self._results.put(result)
        self._results.put(None)

    def stderr_tail(self) -> str:
        """Return the last lines of the program's stderr."""
        self._log.seek(0)
        lines = self._log.read().decode(errors="replace").strip().splitlines()
        return " / ".join(lines[-3:]) or "no error output"


@contextlib.contextmanager
def running(environment: Environment, job: NamedTuple) -> Iterator[Program]:
    """Run a program, and kill it and its children when the block exits."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            environment.command,
            cwd=ROOT,
            env=environment.variables | {JOB_VARIABLE: json.dumps(job._asdict())},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            # Create a process group whose id is the program's pid.
            start_new_session=True,
        )
        program = Program(process, log)
        try:
            yield program
        finally:
            # No clean shutdown is needed. The pid cannot be reused until `wait` has reaped it.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            program.close()
