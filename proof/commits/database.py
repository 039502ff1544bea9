"""Which database can this proof kill? A PostgreSQL server of its own."""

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
    """A server in a directory of its own, which may be killed."""

    def __init__(self, directory: Path, *options: str) -> None:
        self._bin = _programs()
        self._data = directory / "data"
        self._log = directory / "postgresql.log"
        self._port = free_port()
        self._options = options
        # It refuses to run as root.
        self._user = USER if os.geteuid() == 0 else None
        directory.mkdir()
        if self._user:
            os.chown(directory, pwd.getpwnam(USER).pw_uid, -1)
        self._run("initdb", "-D", self._data, "-U", USER, "--auth=trust", "-E", "UTF8").wait()
        self.start()

    @property
    def pid(self) -> int:
        """Return the pid of the process that starts the server's others."""
        return self._process.pid

    def settings(self) -> dict[str, Any]:
        """Return what Django's setting DATABASES says of it."""
        address = {"HOST": "127.0.0.1", "PORT": self._port, "NAME": USER, "USER": USER}
        return {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **address}

    def start(self) -> None:
        """Start it, and return once it answers; what it was doing when it was killed is undone."""

        def is_up() -> bool:
            if self._process.poll() is not None:  # the last children of a killed one are leaving
                guardian.unwatch(self._process.pid)
                time.sleep(0.1)
                self._begin()
            try:
                psycopg.connect(host="127.0.0.1", port=self._port, user=USER).close()
            except psycopg.OperationalError:
                return False
            return True

        self._begin()
        wait_until(is_up, "the PostgreSQL server")

    def kill(self) -> None:
        """End it as a power cut would."""
        self._process.kill()
        self._process.wait()
        guardian.unwatch(self._process.pid)

    def _begin(self) -> None:
        options = ("-h", "127.0.0.1", "-k", "", "-p", self._port, *self._options)
        self._process = self._run("postgres", "-D", self._data, *options)
        guardian.watch(self._process.pid)

    def _run(self, program: str, *arguments: object) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            command = [self._bin / program, *map(str, arguments)]
            return subprocess.Popen(
                command, stdout=log, stderr=log, user=self._user, start_new_session=True, cwd="/"
            )


def _programs() -> Path:
    """Return the directory with the newest server's programs, of those that the system has."""
    found = shutil.which("initdb")
    places = [Path(found).parent] if found else sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not places:
        raise FileNotFoundError("this needs PostgreSQL's server: initdb is not found")
    return places[-1]
