"""An end-to-end test of the demo's replay, result check and admin site."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent

# Runs in a subprocess because the demo has its own settings.
PROGRAM = """
import json
from dataclasses import asdict
from types import SimpleNamespace
from urllib.request import urlopen

import django
django.setup()
from django.core.management import call_command
from demo.flights import replay
from demo.flights.handlers import record_flights
from demo.flights.models import Flight
from demo.flights.live_site import start_site
from demo.flights.dataset import read_rows

call_command("demo_flights", rows=100)

flight = Flight.objects.first()
record_flights([SimpleNamespace(id=flight.message, group=flight.aircraft, payload={})])
print(json.dumps(asdict(replay.check(list(read_rows(100)), seconds=1))))

flight.delete()
Flight.objects.filter(id=2).update(details={"tail_number": "N14228", "flight": 0})
print(json.dumps(asdict(replay.check(list(read_rows(100)), seconds=1))))

sites = [start_site(8000), start_site(8000)]
for site in sites:
    with urlopen(f"http://127.0.0.1:{site.server_port}/admin/login/") as response:
        print(response.status)
"""

ADMIN_PROGRAM = """
import time
import django
django.setup()
from django.contrib.auth.models import User
from django.test import Client
from demo.airport import sample_data
from demo.flights.workers import fresh_workers
from groupqueue.transport.connections import get_transport
from tests.admin.html_parser import Page
from support.servers import wait_until

TABLES = {
    "errors/": ["errors"], "groups/?order=held": ["held"], "dead/": ["dead"],
    "scheduled/": ["scheduled"], "periodic/": ["periodic"], "outbox/": ["rejected", "waiting"],
    "workers/": ["workers"], "jobs/": ["jobs"], "log/": ["log"], "now/": ["topics"],
    "runs/?arguments=ada@&outcome=dead": ["runs"],
    "runs/?name=refresh_board&outcome=superseded": ["runs"],
}
started_at = time.time()
with fresh_workers():
    client = Client(headers={"host": "localhost"})
    client.force_login(User.objects.create_superuser("admin"))
    sample_data.populate("admin")
    get_tables = lambda path: Page(client.get(f"/admin/groupqueue/groupqueue/{path}")).tables
    get_html = lambda path: client.get(f"/admin/groupqueue/groupqueue/{path}").content.decode()
    for path, names in TABLES.items():
        wait_until(lambda: all(map(get_tables(path).get, names)), f"rows in {path}")
    wait_until(lambda: "is halted" in get_html("group/?group=order-4747"), "the halted order")
    steps = Page(client.get("/admin/groupqueue/groupqueue/group/?group=order-4747")).steps
    assert [(step.call, step.status) for step in steps] == [
        ('reserve_stock(4747, sku="MUG-12")', "succeeded"),
        ('charge(4747, cents=1999, card="0069")', "halted"),
        ("ship(4747)", "waiting"),
        ("ask_for_review(4747)", "scheduled"),
    ], steps

    assert client.get("/").url == "/admin/groupqueue/groupqueue/?queue=default"
    # The statistics only cover the time for which the demo has been running.
    keys = get_transport().client.keys("*:stats:*")
    minutes = [int(number) for key in keys if (number := key.rpartition(b":")[2]).isdigit()]
    assert min(minutes) >= started_at // 60, minutes
"""

WITHOUT_TASKS_PROGRAM = """
import runpy, sys
sys.modules["django.tasks"] = sys.modules["django_tasks"] = None
runpy.run_path("manage.py", run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "exit_code", "expected"),
    [("group_queues --help", 0, "doctor"), ("demo_admin", 1, "django-tasks")],
)
def test_commands_without_the_tasks_framework(
    tmp_path: Path, command: str, exit_code: int, expected: str
) -> None:
    process = subprocess.run(
        [sys.executable, "-c", WITHOUT_TASKS_PROGRAM, *command.split()],
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
        env={
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "demo.settings",
            "DEMO_DIRECTORY": str(tmp_path),
        },
    )

    assert "Traceback" not in process.stderr
    assert process.returncode == exit_code, process.stderr
    assert expected in process.stdout + process.stderr


@pytest.mark.long
@pytest.mark.extended
def test_admin_demo_has_data_on_every_page(tmp_path: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-c", ADMIN_PROGRAM],
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
        env={
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "demo.settings",
            "DEMO_DIRECTORY": str(tmp_path),
        },
    )

    assert process.returncode == 0, process.stderr
    assert "rejected" not in process.stderr


@pytest.mark.long
def test_demo_runs_end_to_end(
    tmp_path: Path,
) -> None:
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
        env={
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "demo.settings",
            "DEMO_DIRECTORY": str(tmp_path),
            "DEMO_REPLAY": "1",
        },
    )
    assert process.returncode == 0, process.stderr
    run, repeated, changed, *statuses = process.stdout.splitlines()
    expected = {
        "read": 100,
        "published": 100,
        "rejected": 0,
        "processed": 100,
        "out_of_order": 0,
        "duplicates": 0,
    }
    result = json.loads(run)
    assert result.pop("seconds") > 0
    assert result.pop("messages_per_second") > 0
    assert result == expected
    assert "No flight is missing" in process.stderr
    assert json.loads(repeated).items() >= expected.items()
    assert json.loads(changed)["processed"] == 99
    assert json.loads(changed)["out_of_order"] > 0
    assert statuses == ["200", "200"]
