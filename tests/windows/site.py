"""The project of the README and the tutorial, and the programs that a developer runs in it."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from support.servers import wait_until
from tests.markdown import DOCS, README, blocks, section

TUTORIAL = DOCS / "tutorial.md"
# Under wine on a busy machine, Django can take half a minute to start.
TIMEOUT_SECONDS = 240
AT_START = """
from groupqueue.signals import worker_started

def at_start(**_):
    if is_first("started"):
        {code}

worker_started.connect(at_start)
"""


def get_commands(page: Path, heading: str) -> list[str]:
    """Return the lines of a section's shell examples."""
    examples = blocks(section(page, heading), "sh")
    return [line for example in examples for line in example.text.splitlines()]


class Console:
    """A program that runs in a console of its own, with its output redirected."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process = process
        self._log = log

    @property
    def output(self) -> str:
        return self._log.read_text("cp1252", "replace")

    def type(self, line: str) -> None:
        """Type a line, or press "Ctrl-C" or "Ctrl-Break"."""
        self._process.stdin.write(f"{line}\n".encode())
        self._process.stdin.flush()

    def wait_for(self, *texts: str) -> None:
        """Wait until the output has the texts in this order."""
        pattern = re.compile(".*?".join(map(re.escape, texts)), re.DOTALL)

        def is_done() -> bool:
            return self._process.poll() is not None or bool(pattern.search(self.output))

        wait_until(is_done, f"the output {texts}", seconds=TIMEOUT_SECONDS)
        assert pattern.search(self.output)

    def wait(self) -> int:
        """Wait for the program to end, and return its exit code."""
        return self._process.wait(TIMEOUT_SECONDS)


class Site:
    """A folder with a Django project."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        excluded = ("DJANGO_", "GROUPQUEUE_", "PYTEST_", "PYTHON", "REDIS_URL")
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith(excluded)
        }
        self.environment["PYTHONUNBUFFERED"] = "1"

    def create(self) -> None:
        """Create the project, and add the examples of the README and the tutorial."""
        self.folder.mkdir()
        self.run("python -m django startproject mysite .")
        _install, startapp, *_ = get_commands(README, "Getting started")
        self.run(startapp)
        self.write(README.read_text("utf-8") + section(TUTORIAL, "Write two tasks"))

    def write(self, text: str) -> None:
        """Write the examples in a page's text to the files that they name."""
        for block in blocks(text, "python"):
            if block.is_appended:
                self.append(block.path, block.text)
            elif block.path:
                (self.folder / block.path).write_text(block.text, "utf-8")

    def append(self, name: str, code: str) -> None:
        with (self.folder / name).open("a", encoding="utf-8") as file:
            file.write(f"\n{code}\n")

    def run(self, command: str, *arguments: str, exit_code: int = 0) -> str:
        """Run a `python` command without a console, and return its output."""
        result = subprocess.run(
            self.parse(command, *arguments),
            cwd=self.folder,
            env=self.environment,
            input=b"",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        output = result.stdout.decode("cp1252", "replace")
        assert result.returncode == exit_code, output
        return output

    def enqueue_at_start(self, code: str) -> None:
        """Make the first worker process run the code, which saves starting another program."""
        self.append("shop/tasks.py", AT_START.format(code=code))

    @contextlib.contextmanager
    def start(self, command: str, *arguments: str) -> Iterator[Console]:
        """Run a `python` command in a new console, within the block."""
        fd, log = tempfile.mkstemp(dir=self.folder.parent)
        script = Path(__file__).with_name("console.py")
        with (
            open(fd, "wb") as output,
            subprocess.Popen(
                [sys.executable, "-P", script, *self.parse(command, *arguments)],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                creationflags=subprocess.CREATE_NO_WINDOW,
            ) as process,
        ):
            console = Console(process, Path(log))
            try:
                yield console
            finally:
                print(console.output)  # noqa: T201 - pytest shows it after a failure

    def parse(self, command: str, *arguments: str) -> list[str]:
        program, *rest = shlex.split(command)
        assert program == "python"
        return [sys.executable, *rest, *arguments]
