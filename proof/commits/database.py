"""A temporary PostgreSQL server that tests can kill and restart."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import psycopg

from tests.servers import free_port, guardian, wait_until

USER = "postgres"


class PostgreSQL:
    """A PostgreSQL server with its own data directory and port."""

    def __init__(self, directory: Path, *options: str) -> None:
        self._bin = _find_bin_directory()
        self._data = directory / "data"
        self._log = directory / "postgresql.log"
        self._port = free_port()
        self._options = options
        # PostgreSQL refuses to run as root.
        self._user = USER if os.geteuid() == 0 else None
        directory.mkdir()
        if self._user:
            os.chown(directory, pwd.getpwnam(USER).pw_uid, -1)
        self._run("initdb", "-D", self._data, "-U", USER, "--auth=trust", "-E", "UTF8").wait()
        self.start()

    @property
    def pid(self) -> int:
        """The pid of the postmaster."""
        return self._process.pid

    def settings(self) -> dict[str, Any]:
        """Return the server's entry for Django's DATABASES setting."""
        address = {"HOST": "127.0.0.1", "PORT": self._port, "NAME": USER, "USER": USER}
        return {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **address}

    def start(self) -> None:
        """Start the server and wait until it has recovered and accepts connections."""

        def is_up() -> bool:
            # Startup fails until all children of a killed server have exited.
            if self._process.poll() is not None:
                guardian.unwatch(self._process.pid)
                time.sleep(0.1)
                self._spawn()
            try:
                psycopg.connect(host="127.0.0.1", port=self._port, user=USER).close()
            except psycopg.OperationalError:
                return False
            return True

        self._spawn()
        wait_until(is_up, "the PostgreSQL server")

    def kill(self) -> None:
        """Kill the server without a clean shutdown."""
        self._process.kill()
        self._process.wait()
        guardian.unwatch(self._process.pid)

    def _spawn(self) -> None:
        options = ("-h", "127.0.0.1", "-k", "", "-p", self._port, *self._options)
        self._process = self._run("postgres", "-D", self._data, *options)
        guardian.watch(self._process.pid)

    def _run(self, program: str, *arguments: object) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            command = [self._bin / program, *map(str, arguments)]
            return subprocess.Popen(
                command, stdout=log, stderr=log, user=self._user, start_new_session=True, cwd="/"
            )


def _find_bin_directory() -> Path:
    """Return the PostgreSQL binary directory from PATH or from the newest installation."""
    initdb = shutil.which("initdb")
    directories = (
        [Path(initdb).parent] if initdb else sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    )
    if not directories:
        raise FileNotFoundError("initdb was not found; install the PostgreSQL server")
    return directories[-1]
