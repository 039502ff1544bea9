"""Do order and leases hold on a real cluster while slots move and primaries fail?"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from proof.cluster.replication_loss import without_losses
from proof.event_log import Record
from proof.soak.processes import REPOSITORY
from tests.servers import available_kinds


def test_a_loss_is_excused_by_a_failover_at_that_time_unless_a_replica_has_confirmed():
    before, during = (Record(at_ns, 0, 1, "publish", "ok", {"id": "a"}) for at_ns in (5, 15))

    for is_confirmed, phases in ((False, ["ok", "unknown"]), (True, ["ok", "ok"])):
        kept, losses = without_losses(
            [before, during], [], {"killed": range(10, 20)}, is_confirmed=is_confirmed
        )
        assert [record.phase for record in kept] == phases
        assert losses["killed", "lost_messages"] == phases.count("unknown")


@pytest.mark.long
@pytest.mark.timeout(0)
def test_no_confirmed_message_is_lost_or_out_of_order_on_a_cluster():
    options = [f"--server={available_kinds()[0]}", "--on=cluster", "--confirm=1", "--calm=0"]
    command = [sys.executable, "-m", "proof.cluster", *options]
    answer = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)

    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert "killed_primary" in json.loads(answer.stdout)["faults"]
