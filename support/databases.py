"""Start temporary database servers that do not outlive the calling process."""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psycopg

from support.servers import free_port, guardian, wait_until

USER = "postgres"
INSTALLED_MYSQLD = Path(__file__).parents[1] / ".venv.mysql" / "bin" / "mysqld"
"""Where scripts/mysql installs the MySQL server."""
# The data is temporary, so these options trade durability for a fast start and fast DDL.
INNODB_OPTIONS = (
    "--innodb-buffer-pool-size=64M",
    "--innodb-doublewrite=OFF",
    "--innodb-flush-log-at-trx-commit=0",
    "--innodb-flush-method=nosync",
    "--skip-log-bin",
)
MYSQL_OPTIONS = ("--auto-generate-certs=OFF", "--innodb-redo-log-capacity=32M", "--mysqlx=OFF")


class PostgreSQL:
    """A PostgreSQL server with its own data directory and port."""

    def __init__(self, directory: Path, *options: str) -> None:
        initdb = find_program("initdb")
        if initdb is None:
            raise FileNotFoundError("initdb was not found; install the PostgreSQL server")
        self._bin = Path(initdb).parent
        self._data = directory / "data"
        self._log = directory / "postgresql.log"
        self._port = free_port()
        self._options = options
        # PostgreSQL refuses to run as root.
        self._user = USER if os.geteuid() == 0 else None
        directory.mkdir()
        if self._user:
            shutil.chown(directory, USER)
        arguments = ("-U", USER, "--auth=trust", "-E", "UTF8", "--no-sync")
        self._run("initdb", "-D", self._data, *arguments).wait()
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

    def crash(self) -> None:
        """Kill all of the server's processes, which loses the WAL buffers. Requires Linux."""
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children")
        if not children.exists():
            raise RuntimeError("crashing PostgreSQL requires Linux, to find its processes in /proc")
        # A suspended postmaster neither starts nor reaps children, so their pids stay valid.
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.pid, os.WSTOPPED)
        for child in children.read_text().split():
            os.kill(int(child), signal.SIGKILL)
        self.kill()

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


def find_program(name: str) -> str | None:
    """Find a server executable, including in directories that aren't usually on PATH."""
    newest_first = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    directories = [*os.get_exec_path(), "/usr/sbin", *newest_first, Path(sys.prefix, "bin")]
    default = os.pathsep.join(map(str, directories))
    return shutil.which(name, path=os.environ.get("GROUPQUEUE_TEST_DATABASE_PATH", default))


def find_mysql() -> str | None:
    """Find MySQL's server. PATH isn't searched, because MariaDB also installs a `mysqld`."""
    return os.environ.get("GROUPQUEUE_TEST_MYSQLD") or shutil.which(INSTALLED_MYSQLD)


def start_postgresql() -> str:
    """Start PostgreSQL; return its URL."""
    server = PostgreSQL(_directory() / "postgresql", "-c", "fsync=off")
    atexit.register(guardian.stop)
    atexit.register(server.kill)
    return "postgresql://{USER}@{HOST}:{PORT}/{NAME}".format(**server.settings())


def start_mysql(server: str) -> int:
    """Start a MariaDB or MySQL executable with a passwordless root user; return its port."""
    directory, port = _directory(), free_port()
    options = ["--no-defaults", f"--datadir={directory}/data", *INNODB_OPTIONS, *_as_user("root")]
    # A server that starts deletes all temporary tables in this directory, even another server's.
    options.append(f"--tmpdir={directory}")
    if b"MariaDB" in subprocess.check_output([server, "--version"]):
        install = ["mariadb-install-db", *options, "--auth-root-authentication-method=normal"]
    else:
        options.extend(MYSQL_OPTIONS)
        install = [server, *options, "--initialize-insecure"]
    result = subprocess.run(install, check=False, capture_output=True, text=True)
    assert result.returncode == 0, f"{install} failed:\n{result.stderr}"
    address = ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={directory}/socket"]
    _serve([server, *options, *address], port)
    return port


def start_pgbouncer(target: str) -> int:
    """Start PgBouncer in round-robin transaction mode; return its port."""
    settings, port = _directory() / "pgbouncer.ini", free_port()
    settings.write_text(
        f"[databases]\n* = {target}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
        "unix_socket_dir =\nauth_type = any\npool_mode = transaction\nserver_round_robin = 1\n"
    )
    _serve([str(find_program("pgbouncer")), "--quiet", *_as_user("nobody"), str(settings)], port)
    return port


def _as_user(name: str) -> list[str]:
    return [f"--user={name}"] if os.geteuid() == 0 else []


def _directory() -> Path:
    directory = Path(tempfile.mkdtemp(prefix="groupqueue-database-"))
    directory.chmod(0o711)  # the server may run as another user
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


def _serve(command: list[str], port: int) -> None:
    process = subprocess.Popen(command, start_new_session=True)
    guardian.watch(process.pid)
    atexit.register(process.wait)
    atexit.register(process.kill)

    def is_listening() -> bool:
        assert process.poll() is None, f"{command} exited during startup"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(is_listening, command[0], seconds=120)
