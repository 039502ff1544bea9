"""Fixtures that create the project of the README and the tutorial."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from support.servers import Server
from tests.windows.site import Site
from tests.worker.databases import PostgreSQL

TASKS = """
import asyncio, ctypes, os, pathlib, subprocess, sys, time
from django.db import connection

def is_first(name):
    try:
        pathlib.Path(name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True

@task(backoff=(0.1, 0.1))
def flaky():
    if is_first("flaky"):
        raise ValueError("Zoë 日本")
    print("retried")

@task
async def pause():
    await asyncio.sleep(0.01)
    print("awaited")

@task(timeout=3, backoff=(0.1, 0.1))
def hang(how):
    if not is_first("hang"):
        print("survived the timeout")
    elif how == "subprocess":
        child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(3600)"])
        print(f"subprocess={child.pid}")
        child.wait()
    elif how == "gil":
        ctypes.PyDLL("kernel32").Sleep(3_600_000)
    else:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_backend_pid()")
            print(f"session={cursor.fetchone()[0]}")
            cursor.execute("SELECT pg_sleep(3600)")

@task
def crash():
    if is_first("crash"):
        os._exit(9)
    print("survived the crash")

@task
def wait_for_file():
    print("waiting in", os.getpid())
    while not os.path.exists("finish"):
        time.sleep(0.05)
    print("finished")

@task
def debug(number):
    breakpoint()
    print("resumed", number)

@task
def grow():
    globals()["ballast"] = b"x" * 400 * 2**20
"""


@pytest.fixture(scope="session")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a project that was migrated without a server."""
    site = Site(tmp_path_factory.mktemp("template") / "site")
    site.create()
    site.append("shop/tasks.py", TASKS)
    site.run("python manage.py migrate")
    return site.folder


@pytest.fixture
def serverless_site(template: Path, tmp_path: Path) -> Site:
    """A copy of the project, without `REDIS_URL`."""
    folder = tmp_path / "Zoë's site"  # The folders of Windows users have spaces and accents.
    shutil.copytree(template, folder, copy_function=shutil.copy)  # wine 8 can't run copy2().
    return Site(folder)


@pytest.fixture
def site(serverless_site: Site, default_server: Server, default_client: redis.Redis) -> Site:
    """A copy of the project, with an empty server."""
    serverless_site.environment["REDIS_URL"] = default_server.url
    return serverless_site


@pytest.fixture
def postgresql(site: Site) -> Iterator[PostgreSQL]:
    """An empty database, which replaces SQLite in the project's settings."""
    database = PostgreSQL()
    site.append("mysite/settings.py", f"DATABASES = {{'default': {database.settings()!r}}}")
    yield database
    database.drop()
