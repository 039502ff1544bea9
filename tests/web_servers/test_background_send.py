"""Tests for BACKGROUND_SEND under gunicorn, uWSGI and uvicorn."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from importlib.util import find_spec
from json import JSONDecodeError
from pathlib import Path
from typing import Any

import pytest

from groupqueue.outbox.senders.background import MAX_MESSAGES
from support.servers import DEADLINE_SECONDS, Server, wait_until
from tests.promises.old_releases import old_code  # noqa: F401 - a fixture
from tests.web_servers.conftest import GROUPS, Site, WebServer
from tests.worker.databases import (
    MySQL,
    PgBouncer,
    PostgreSQL,
    requires_mysql,
    requires_pgbouncer,
    requires_postgresql,
)

pytestmark = [
    pytest.mark.long,
    pytest.mark.extended,
    pytest.mark.skipif(not find_spec("gunicorn"), reason="run `make web-servers`"),
    requires_postgresql,
]

APPLICATION = "tests.web_servers.site.application"
GUNICORN = f"-m gunicorn {APPLICATION}:wsgi --bind=fd://{{fd}} --preload --timeout=0"
GTHREAD = f"{GUNICORN} --threads=4"
GEVENT = f"{GUNICORN} --config=python:tests.web_servers.site.gevent_config"
UWSGI = (
    f"-c __import__('pyuwsgi').run() --module={APPLICATION}:wsgi --http-socket=fd://{{fd}}"
    " --master --die-on-term --need-app --disable-logging"
)
UVICORN = f"-m uvicorn {APPLICATION}:asgi --fd={{fd}} --lifespan=off --no-access-log"
RESTARTS = "--workers=2 --max-requests=40"
OLD_UWSGI = Path(sys.prefix, "uwsgi-2.0.26")
"""The last version in which threads can be disabled."""
REQUESTS = 300
# A shard rejects a listing after one minute, and can forget a finished message's id after that.
FREEZE_SECONDS = 150
ON_MYSQL = pytest.param(MySQL, marks=requires_mysql)


def run_load(*servers: WebServer) -> list[dict[str, Any]]:
    """Send concurrent requests, and kill some processes just after they have responded."""

    def request(number: int) -> dict[str, Any] | None:
        server = servers[number % len(servers)]
        group = GROUPS[number // 2 % len(GROUPS)]
        with contextlib.suppress(
            ConnectionError, HTTPException, JSONDecodeError, ProcessLookupError
        ):
            response = server.get(f"/enqueue/{group}?read")
            if number in (REQUESTS // 2, REQUESTS - 20):
                os.kill(response["pid"], signal.SIGKILL)
            return response
        return None

    with ThreadPoolExecutor(4) as threads:
        responses = list(filter(None, threads.map(request, range(REQUESTS))))
    for server in servers:
        server.stop()
    assert len(responses) > REQUESTS * 0.8
    assert len({response["pid"] for response in responses}) > 2
    return responses


def check_restarts(site: Site, server: WebServer, *, has_thread: bool = True) -> None:
    server.get("/enqueue/a")
    wait_until(site.count_queued, "the task to be sent without a relay")
    site.start_worker()

    responses = run_load(server)

    site.assert_handled_once_in_order()
    assert {response["has_thread"] for response in responses} == {has_thread}
    assert "Could not send" not in site.log.read_text()


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(f"{GUNICORN} {RESTARTS}", id="sync"),
        pytest.param(f"{GTHREAD} {RESTARTS}", id="gthread"),
        pytest.param(f"{GEVENT} {RESTARTS}", id="gevent"),
        pytest.param(f"{UWSGI} {RESTARTS} --min-worker-lifetime=0", id="uwsgi"),
        pytest.param(f"{UWSGI} {RESTARTS} --min-worker-lifetime=0 --threads=4", id="uwsgi-threads"),
        pytest.param(f"{UVICORN} --workers=2 --limit-max-requests=40", id="uvicorn"),
    ],
)
def test_restarts_under_load(site: Site, command: str):
    check_restarts(site, site.serve(command))


@pytest.mark.skipif(not OLD_UWSGI.exists(), reason="run `make web-servers`")
def test_uwsgi_without_threads_sends_inline(site: Site):
    check_restarts(site, site.serve(f"{UWSGI} {RESTARTS}", OLD_UWSGI), has_thread=False)


@pytest.mark.parametrize(
    "site", [pytest.param(PgBouncer, marks=requires_pgbouncer), ON_MYSQL], indirect=True
)
def test_other_databases(site: Site):
    check_restarts(site, site.serve(f"{GTHREAD} {RESTARTS}"))


def test_pool_of_one_connection(site: Site):
    site.database["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    server = site.serve(f"{GTHREAD} {RESTARTS}")
    del site.database["OPTIONS"]["pool"]  # The worker needs more.

    check_restarts(site, server)


@pytest.mark.parametrize(
    ("engine", "command"),
    [
        pytest.param("dj_db_conn_pool.backends.postgresql", GTHREAD, id="sqlalchemy"),
        pytest.param("django_db_geventpool.backends.postgresql_psycopg3", GEVENT, id="gevent"),
    ],
)
def test_third_party_pool_of_one_connection_sends_inline(site: Site, engine: str, command: str):
    plain = site.database
    site.database = plain | {"ENGINE": engine}
    if "geventpool" in engine:
        site.database["OPTIONS"] = plain["OPTIONS"] | {"MAX_CONNS": 1}
    else:
        site.database["POOL_OPTIONS"] = {"POOL_SIZE": 1, "MAX_OVERFLOW": 0}
    server = site.serve(f"{command} {RESTARTS}")
    site.database = plain  # The worker needs more.

    for _ in range(4):  # A connection that a monitoring thread kept would block the next request.
        server.get("/enqueue/a")
        server.get("/monitor")
    check_restarts(site, server, has_thread=False)


def test_tenants(site: Site):
    site.database["ENGINE"] = "django_tenants.postgresql_backend"

    check_restarts(site, site.serve(f"{GTHREAD} {RESTARTS}"))


@pytest.mark.parametrize("old_commit", ["24ed4299"])
def test_earlier_release_publishes_to_the_same_groups(site: Site, old_code: Path):  # noqa: F811
    site.start_worker()
    command = f"{GTHREAD} {RESTARTS}"

    responses = run_load(site.serve(command), site.serve(command, old_code))

    site.assert_handled_once_in_order()
    assert {response["has_thread"] for response in responses} == {True, False}


@pytest.mark.parametrize(
    "command",
    [GUNICORN, GTHREAD, GEVENT, UWSGI],
    ids=["sync", "gthread", "gevent", "uwsgi"],
)
def test_exiting_process_lets_the_thread_finish(site: Site, command: str):
    server = site.serve(command)
    server.get("/hold/exit")

    server.stop()

    assert site.count_queued() == 1


def test_uvicorn_lets_the_thread_finish_at_its_request_limit(site: Site):
    server = site.serve(f"{UVICORN} --limit-max-requests=1")
    server.get("/hold/exit")

    server.process.wait(DEADLINE_SECONDS)

    assert site.count_queued() == 1


def test_relay_sends_what_a_terminated_uvicorn_leaves(site: Site):
    server = site.serve(UVICORN)
    server.get("/hold/forever")

    server.stop()  # uvicorn ends by raising SIGTERM again, which skips Python's exit hooks.
    site.start_worker()

    site.assert_handled_once_in_order()


def test_stuck_thread_and_frozen_redis_block_neither_requests_nor_the_exit(
    site: Site, own_server: Server
):
    site.database["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    server = site.serve(f"{GUNICORN} --graceful-timeout=600")
    del site.database["OPTIONS"]["pool"]
    server.get("/hold/forever")  # This would also block any request that sent inline.
    own_server.pause()
    for number in range(MAX_MESSAGES + 10):
        server.get(f"/enqueue/{GROUPS[number % len(GROUPS)]}")
    server.stop()
    own_server.resume()
    site.start_worker()

    site.assert_handled_once_in_order()
    assert site.log.read_text().count("Could not send") == 1


def test_outage_is_logged_once_and_the_thread_recovers(site: Site, own_server: Server):
    def enqueue_and_count() -> int:
        server.get("/enqueue/a")
        return site.count_queued()

    own_server.pause()
    server = site.serve(GUNICORN)
    server.get("/enqueue/a")
    wait_until(lambda: "Could not send" in site.log.read_text(), "the warning")
    for _ in range(60):
        server.get("/enqueue/a")
    own_server.resume()
    wait_until(enqueue_and_count, "the thread to send again")
    site.start_worker()

    site.assert_handled_once_in_order()
    assert site.log.read_text().count("Could not send") == 1


@pytest.mark.parametrize("site", [PostgreSQL, ON_MYSQL], indirect=True)
def test_process_resumes_after_a_long_freeze(site: Site):
    frozen = site.serve(GUNICORN)
    other = site.serve(GUNICORN)
    pid = frozen.get("/hold/resumed")["pid"]
    frozen.get("/enqueue/b")
    os.kill(pid, signal.SIGSTOP)
    site.start_worker()
    other.get("/enqueue/a")
    site.assert_handled_once_in_order()

    time.sleep(FREEZE_SECONDS)  # The fault itself: the servers' clocks can't be advanced.
    os.kill(pid, signal.SIGCONT)
    for group in "abab":
        assert frozen.get(f"/enqueue/{group}") == {"pid": pid, "has_thread": True}
    frozen.stop()

    site.assert_handled_once_in_order()
