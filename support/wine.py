"""Run Python for Windows under wine, with Valkey and PostgreSQL running on the host.

Usage: python -m support.wine DIRECTORY VERSION ARGUMENT...

DIRECTORY keeps the interpreter, its virtual environment and wine's files between runs. VERSION is
the version of Python, which receives the remaining arguments.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from support.databases import start_postgresql
from support.servers import EXTERNAL_URL_ENV_VAR, available_kinds, start_server

ROOT = Path(__file__).parents[1]
# wine 8 lacks the library from which Rust gets random numbers. This one only forwards the call.
RANDOM_LIBRARY = "bcryptprimitives.dll"
RANDOM_EXPORTS = f"LIBRARY {RANDOM_LIBRARY}\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"


class Wine:
    """A private wine installation, which shares no processes with any other."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._prefix = directory / "wine"
        self.environment = {
            **os.environ,
            "LC_ALL": "C.UTF-8",  # For file names. Windows's code page is then cp1252.
            "WINEPREFIX": str(self._prefix),
            "WINEDEBUG": "-all",
            # wine's WMI crashes `platform.machine()`. The others open dialogs or download add-ons.
            "WINEDLLOVERRIDES": "wbemprox,winedbg.exe,winemenubuilder.exe,mscoree,mshtml=d",
        }
        for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONIOENCODING", "PYTHONUTF8"):
            self.environment.pop(name, None)

    @contextlib.contextmanager
    def start(self) -> Iterator[None]:
        """Run wine's server within the block. Stopping it also ends every Windows process."""
        self._prefix.mkdir(parents=True, exist_ok=True)
        try:
            self._run_quietly("wineserver", "--persistent")
        except subprocess.CalledProcessError:
            sys.exit(f"wine is already running. Stop it: WINEPREFIX={self._prefix} wineserver -k")
        try:
            self._run_quietly("wine", "wineboot")
            self._fill_gaps()
            yield
        finally:
            self._run_quietly("wineserver", "--kill")
            self._run_quietly("wineserver", "--wait")

    def install_python(self, version: str) -> Path:
        """Create a virtual environment with the test dependencies, and return its interpreter."""
        base = self._directory / f"python{version}"
        venv = self._directory / f"venv{version}"
        if not (base / "python.exe").exists():
            shutil.rmtree(base, ignore_errors=True)
            source = ["--platform=win-64", "--override-channels", "--channel=conda-forge"]
            create = ["micromamba", "create", "--yes", "--quiet", f"--prefix={base}"]
            subprocess.run([*create, *source, f"python={version}"], check=True)
        python = venv / "Scripts/python.exe"
        if not python.exists():
            self._run_quietly("wine", base / "python.exe", "-m", "venv", "--without-pip", venv)
        # Unlike pip, uv evaluates the markers of dependencies for the target platform.
        install = [sys.executable, "-m", "uv", "pip", "install", "--quiet"]
        target = ["--python-platform=windows", f"--python-version={version}"]
        target.append(f"--target={venv / 'Lib/site-packages'}")
        requirements = ["--constraint=constraints.txt", "--group=test"]
        requirements.append("--editable=.[django-redis,embedded,speed,testing]")
        subprocess.run([*install, *target, *requirements], cwd=ROOT, check=True)
        return python

    def run(self, *arguments: str | Path) -> int:
        """Run a Windows program, copy its output to ours and return its exit code."""
        # Python for Windows can't use a Unix file as a standard stream, but it can use a pipe.
        process = subprocess.Popen(
            ["wine", *arguments],  # noqa: S607
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.close()
        while chunk := _read_output(process, process.stdout.fileno()):
            sys.stdout.write(chunk.decode("cp1252", "replace"))
            sys.stdout.flush()
        return process.wait()

    def _fill_gaps(self) -> None:
        library = self._prefix / "drive_c/windows/system32" / RANDOM_LIBRARY
        if library.exists():
            return
        # wine 8 rejects TCP_KEEPIDLE, which Python only offers on Windows 10 and later.
        self._run_quietly("wine", "winecfg", "-v", "win81")
        exports = self._directory / "exports.def"
        exports.write_text(RANDOM_EXPORTS)
        self._run_quietly("ld", "-m", "i386pep", "--shared", "-e", "0", "-o", library, exports)

    def _run_quietly(self, *command: str | Path) -> None:
        # wine's services inherit these streams, and would keep a pipe open.
        quiet = subprocess.DEVNULL
        subprocess.run(
            command, env=self.environment, stdin=quiet, stdout=quiet, stderr=quiet, check=True
        )


def main(directory: str, version: str, *arguments: str) -> int:
    """Run Python with the arguments, and return its exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop wine's server in any case.
    wine = Wine(Path(directory).resolve())
    with contextlib.ExitStack() as cleanup:
        cleanup.enter_context(wine.start())
        python = wine.install_python(version)
        data = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        server = start_server(available_kinds()[0], data)
        cleanup.callback(server.kill)
        wine.environment[EXTERNAL_URL_ENV_VAR] = server.url
        if "GROUPQUEUE_TEST_POSTGRESQL" not in wine.environment:
            wine.environment["GROUPQUEUE_TEST_POSTGRESQL"] = start_postgresql()
        return wine.run(python, *arguments)


def _read_output(process: subprocess.Popen[bytes], fd: int) -> bytes:
    """Return the next output, or nothing after the exit. An orphan may keep the pipe open."""
    while True:
        has_exited = process.poll() is not None
        is_readable = select.select([fd], [], [], 0 if has_exited else 1)[0]
        if is_readable:
            return os.read(fd, 4096)
        if has_exited:
            return b""


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
