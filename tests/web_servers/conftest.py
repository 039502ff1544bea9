"""Run the site's web servers and worker."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import redis
from django.db import connection

from support.servers import DEADLINE_SECONDS, Server, free_port, guardian, wait_until
from tests.markdown import ROOT
from tests.worker.databases import PostgreSQL, as_default, migrate_outbox

GROUPS = "abcdefgh"


class WebServer(NamedTuple):
    process: subprocess.Popen[bytes]
    port: int

    def get(self, path: str) -> dict[str, Any]:
        client = HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE_SECONDS)
        with contextlib.closing(client):
            client.request("GET", path)
            with client.getresponse() as response:
                assert response.status == 200
                return json.load(response)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(DEADLINE_SECONDS)


class Site:
    """Starts the site's processes, and checks what they have done."""

    def __init__(
        self, stack: contextlib.ExitStack, directory: Path, database: dict[str, Any], url: str
    ) -> None:
        self.database = database
        self.log = directory / "site.log"
        self._stack = stack
        self._url = url

    def serve(self, command: str, packages: Path = ROOT) -> WebServer:
        """Start a web server on the socket `{fd}`. It imports from `packages` first."""
        port = free_port()
        with socket.create_server(("127.0.0.1", port)) as listener:
            arguments = command.format(fd=listener.fileno()).split()
            return WebServer(self._start(arguments, packages, listener.fileno()), port)

    def start_worker(self) -> None:
        options = ["--processes=1", "--concurrency=2", "--conn-max-age=600"]
        self._start(["-m", "django", "run_group_workers", *options], ROOT)

    def count_queued(self) -> int:
        with redis.from_url(self._url) as client:
            return sum(map(client.llen, client.keys("*:q:*")))

    def assert_handled_once_in_order(self) -> None:
        def is_finished() -> bool:
            tables = ("groupqueue_outbox_outgoingmessage", "groupqueue_outbox_keptmessage")
            has_rows = any(_query(f"SELECT 1 FROM {table}") for table in tables)
            return not has_rows and not self.count_queued()

        wait_until(is_finished, "all tasks to finish")
        effects = _query("SELECT name, n FROM effects ORDER BY id")
        assert effects
        for group, count in _query("SELECT name, n FROM counters"):
            assert [n for name, n in effects if name == group] == list(range(1, count + 1))

    def _start(self, arguments: list[str], packages: Path, *fds: int) -> subprocess.Popen[bytes]:
        variables = {
            "DJANGO_SETTINGS_MODULE": "tests.web_servers.site.settings",
            "HOME": str(self.log.parent),  # For gunicorn's control socket.
            "PYTHONPATH": f"{packages}{os.pathsep}{ROOT}",
            "REDIS_URL": self._url,
            "SITE_DATABASE": json.dumps(self.database),
        }
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.log.parent,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=fds,
                start_new_session=True,
            )
        guardian.watch(process.pid)
        self._stack.callback(_kill, process)
        return process


@pytest.fixture
def site(
    request: Any, tmp_path: Path, own_server: Server, django_db_blocker: Any
) -> Iterator[Site]:
    """A site on PostgreSQL, or on the database that the test is parametrized with."""
    database = getattr(request, "param", PostgreSQL)()
    with django_db_blocker.unblock(), as_default(database), contextlib.ExitStack() as stack:
        migrate_outbox()
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE effects (id serial, name char(1), n int)")
            cursor.execute("CREATE TABLE counters (name char(1) PRIMARY KEY, n int)")
            cursor.executemany("INSERT INTO counters VALUES (%s, 0)", [[name] for name in GROUPS])
        created = Site(stack, tmp_path, database.settings(), own_server.url)
        yield created
    sys.stderr.write(created.log.read_text())
    database.drop()


def _query(sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall())


def _kill(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
    guardian.unwatch(process.pid)
