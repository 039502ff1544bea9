"""Does a month go through real workers, does the check find a fault, does the site answer?"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent

# In a process of its own, as the demo has its own settings.
PROGRAM = """
import json
from dataclasses import asdict
from types import SimpleNamespace
from urllib.request import urlopen

import django
django.setup()
from django.core.management import call_command
from demo.flights import replay
from demo.flights.handlers import enter_flights
from demo.flights.models import Flight
from demo.flights.live_site import start_site
from demo.flights.dataset import read_rows

call_command("demo_flights", rows=100)

flight = Flight.objects.first()
enter_flights([SimpleNamespace(id=flight.message, group=flight.aircraft, payload={})])
print(json.dumps(asdict(replay.check(list(read_rows(100)), seconds=1))))

flight.delete()
Flight.objects.filter(id=2).update(details={"tail_number": "N14228", "flight": 0})
print(json.dumps(asdict(replay.check(list(read_rows(100)), seconds=1))))

sites = [start_site(8000), start_site(8000)]
for site in sites:
    with urlopen(f"http://127.0.0.1:{site.server_port}/admin/login/") as response:
        print(response.status)
"""


def test_a_run_is_right_until_its_table_is_changed_and_each_site_finds_a_port(
    tmp_path: Path,
) -> None:
    outcome = subprocess.run(
        [sys.executable, "-c", PROGRAM],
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
    assert outcome.returncode == 0, outcome.stderr
    run, repeated, changed, *statuses = outcome.stdout.splitlines()
    right = {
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
    assert result == right
    assert "No flight is missing" in outcome.stderr
    assert json.loads(repeated).items() >= right.items()
    assert json.loads(changed)["processed"] == 99
    assert json.loads(changed)["out_of_order"] > 0
    assert statuses == ["200", "200"]
