"""Start temporary database servers that stop when the calling process exits."""

from __future__ import annotations

import atexit
import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

from tests.servers import free_port, guardian, wait_until


def find_program(name: str) -> str | None:
    """Find a server executable, including in directories that aren't usually on PATH."""
    directories = [*os.get_exec_path(), "/usr/sbin", *Path("/usr/lib/postgresql").glob("*/bin")]
    default = os.pathsep.join(map(str, directories))
    return shutil.which(name, path=os.environ.get("GROUPQUEUE_TEST_DATABASE_PATH", default))


def start_postgresql() -> str:
    """Start PostgreSQL; return its URL."""
    from proof.commits.database import PostgreSQL

    server = PostgreSQL(_directory() / "postgresql", "-c", "fsync=off")
    atexit.register(guardian.stop)
    atexit.register(server.kill)
    return "postgresql://{USER}@{HOST}:{PORT}/{NAME}".format(**server.settings())


def start_mysql(server: str) -> int:
    """Start a MariaDB or MySQL executable with a passwordless root user; return its port."""
    directory, port = _directory(), free_port()
    options = ["--no-defaults", f"--datadir={directory}/data", *_as_user("root")]
    if b"MariaDB" in subprocess.check_output([server, "--version"]):
        install = ["mariadb-install-db", *options, "--auth-root-authentication-method=normal"]
    else:
        options.append("--mysqlx=OFF")
        install = [server, *options, "--initialize-insecure"]
    subprocess.run(install, check=True, capture_output=True)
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
