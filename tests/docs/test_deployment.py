"""Validate the example deployment files and settings."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from groupqueue.management.commands.run_group_workers import Command
from groupqueue.worker.supervisor.main import EXIT_GRACE_SECONDS
from tests.markdown import DOCS

FILES = DOCS / "deploy"
UNIT = FILES / "groupqueue.service"


def docker() -> tuple[list[str], float]:
    text = (FILES / "Dockerfile").read_text()
    [command] = re.findall(r"^CMD (.+)", text, re.MULTILINE)
    [seconds] = re.findall(r"docker run --stop-timeout (\d+)", text)
    return json.loads(command), float(seconds)


def compose() -> tuple[list[str], float]:
    worker = yaml.safe_load((FILES / "compose.yaml").read_text())["services"]["worker"]
    return shlex.split(worker["command"]), float(worker["stop_grace_period"].removesuffix("s"))


def systemd() -> tuple[list[str], float]:
    values = dict(re.findall(r"^(\w+)=(.+)", UNIT.read_text(), re.MULTILINE))
    return shlex.split(values["ExecStart"]), float(values["TimeoutStopSec"])


def kubernetes() -> tuple[list[str], float]:
    deployment: Any = yaml.safe_load((FILES / "kubernetes.yaml").read_text())
    pod = deployment["spec"]["template"]["spec"]
    [container] = pod["containers"]
    return container["command"], float(pod["terminationGracePeriodSeconds"])


@pytest.mark.parametrize("read", [docker, compose, systemd, kubernetes])
def test_deployment_example_has_a_valid_worker_command_and_enough_time_to_shut_down(
    read: Callable[[], tuple[list[str], float]],
) -> None:
    (python, *program), grace_seconds = read()
    options = Command().create_parser("manage.py", "run_group_workers").parse_args(program[2:])

    assert Path(python).name == "python"
    assert program[:2] == ["manage.py", "run_group_workers"]
    assert not options.queues
    assert grace_seconds > options.shutdown_timeout + EXIT_GRACE_SECONDS


def test_site_needs_no_home_directory() -> None:
    site = yaml.safe_load((FILES / "compose.yaml").read_text())["services"]["site"]

    assert "--no-control-socket" in shlex.split(site["command"])


def test_probes_use_worker_port() -> None:
    for pattern in ("compose.yaml", "kubernetes.yaml", "*.service"):
        text = "".join(path.read_text() for path in FILES.glob(pattern))
        [worker_port] = re.findall(r"--http[= ](?:127\.0\.0\.1:)?(\d+)\n", text)
        [probe_ports] = re.findall(r"containerPort: (\d+)|http://127\.0\.0\.1:(\d+)/healthz", text)

        assert worker_port in probe_ports


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_units_are_valid(tmp_path: Path) -> None:
    units = []
    for unit in [*FILES.glob("*.service"), *FILES.glob("*.timer")]:
        text = unit.read_text().replace("/srv/mysite/.venv/bin/python", "/usr/bin/env python")
        units.append(tmp_path / unit.name)
        units[-1].write_text(text)

    result = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, check=True)

    assert (result.stdout, result.stderr) == (b"", b"")
