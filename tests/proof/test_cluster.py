"""Tests for the cluster fault-injection run."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from proof.cluster.replication_loss import exclude_losses
from proof.event_log import LogEvent
from proof.soak.processes import REPOSITORY
from support.servers import available_kinds
from tests.platforms import requires_linux


def test_checker_allows_failover_to_lose_messages_only_if_writes_are_unconfirmed():
    before, during = (LogEvent(at_ns, 0, 1, "publish", "ok", {"id": "a"}) for at_ns in (5, 15))

    for is_confirmed, phases in ((False, ["ok", "unknown"]), (True, ["ok", "ok"])):
        kept, losses = exclude_losses(
            [before, during], [], {"killed": range(10, 20)}, is_confirmed=is_confirmed
        )
        assert [record.phase for record in kept] == phases
        assert losses["killed", "lost_messages"] == phases.count("unknown")


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.extended
@requires_linux("injecting faults into processes")
def test_cluster_run_passes():
    options = [f"--server={available_kinds()[0]}", "--on=cluster", "--confirm=1", "--calm=0"]
    command = [sys.executable, "-m", "proof.cluster", *options]
    process = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)

    assert process.returncode == 0, process.stdout + process.stderr
    assert "killed_primary" in json.loads(process.stdout)["faults"]
