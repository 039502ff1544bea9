"""Check that the soak test injects real faults and detects failures."""

from __future__ import annotations

import json
import random
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import redis

from proof.checker import Verdict
from proof.event_log import Recorder, read_records
from proof.script_tracing import tracing
from proof.soak import verify
from proof.soak.config import RunConfig
from proof.soak.faults import FAULTS, LOSSLESS_FAULTS, schedule_faults
from proof.soak.processes import REPOSITORY
from proof.soak.run import MUST_BE_ZERO, Outcome, split_into_phases
from proof.soak.system import System
from proof.soak.workload import HANDLER_FAULTS, generate_calls
from support.keys import ShardKeys
from support.servers import wait_until
from tests.platforms import requires_linux

HANDLER_FAULT_NAMES = tuple(f"handler_{fault.name}" for fault in HANDLER_FAULTS)


@pytest.fixture
def system(tmp_path: Path) -> Iterator[System]:
    """A queue behind a proxy, without a worker."""
    with (
        tracing(),
        closing(System("valkey", RunConfig(folder=str(tmp_path), queue="a", seed=1))) as system,
    ):
        yield system


def fault(name: str, system: System, seconds: float = 60) -> Any:
    return FAULTS[name].inject(system, random.Random(1), seconds)


def test_short_run_covers_every_fault():
    steps = schedule_faults(3, 14, LOSSLESS_FAULTS)
    assert sorted(step.fault for step in steps) == sorted(LOSSLESS_FAULTS)
    with pytest.raises(ValueError, match="14 seconds, got 10"):
        schedule_faults(3, 10, LOSSLESS_FAULTS)
    publishing = generate_calls(5, "publisher-1")
    first_calls = [next(publishing) for _ in range(200)]
    faults = {message.fault for call in first_calls for message in call.messages}
    assert faults >= {fault.name for fault in HANDLER_FAULTS}


def test_soak_phase_fails_on_every_kind_of_problem():
    for phase in split_into_phases(60):
        passing = Outcome(phase=phase, faults=Counter([*phase.faults, *HANDLER_FAULT_NAMES]))
        assert passing.failures == []
        problems: list[dict[str, Any]] = [
            {"undrained": ["group-1: due"]},
            {"hung": ["worker-1"]},
            {"inactive": ["1 of 2 processes of worker-0"]},
            {"coverage_gaps": ["no publish was confirmed"]},
            {"audit_findings": 1},
            {"verdict": Verdict(findings=("I4 double",))},
            *(
                {"verdict": Verdict(**{name: 1})}
                for name in MUST_BE_ZERO
                if name != "audit_findings"
            ),
            *({"faults": passing.faults - Counter([name])} for name in phase.faults),
        ]
        for change in problems:
            assert len(replace(passing, **change).failures) == 1, change


def test_run_without_activity_reports_coverage_gaps(tmp_path: Path):
    recorder = Recorder(tmp_path / "some.jsonl")

    def coverage_gaps() -> str:
        return ", ".join(verify.find_coverage_gaps(read_records(tmp_path), with_failovers=True))

    recorder.write("publish", phase="unknown", id="1")
    recorder.write("handle", phase="invoke", id="1")
    recorder.write("fault", phase="ok", fault="failover")
    gaps = "no publish was confirmed, no message was handled, "
    assert coverage_gaps() == gaps + "no publish was confirmed before a failover"
    recorder.write("publish", phase="ok", id="2")
    recorder.write("handle", phase="ok", id="2")
    assert coverage_gaps() == "no publish was confirmed before a failover"
    recorder.write("fault", phase="ok", fault="failover")
    assert coverage_gaps() == ""


def test_only_last_log_line_may_be_truncated(tmp_path: Path):
    Recorder(tmp_path / "killed.jsonl").write("handle", phase="invoke", id="1")
    with (tmp_path / "killed.jsonl").open("a") as file:
        file.write('{"at_ns":12,"event":"han')
    assert [record.event for record in read_records(tmp_path)] == ["handle"]
    (tmp_path / "odd.jsonl").write_text("no record\n")
    with pytest.raises(ValueError, match=r"odd\.jsonl:1"):
        read_records(tmp_path)


@pytest.mark.long
def test_soak_checks_report_remaining_groups_lost_messages_and_inactive_processes(system: System):
    assert verify.drain(system, seconds=0.1) == []
    with closing(system.transport()) as transport, system.client() as client:
        for group in ("lost", "left"):
            transport.publish(group, b"{}")
        client.delete(ShardKeys(system.prefix).fifo("lost"))
    assert any("left-over" in fault for fault in verify.audit(system.config))
    assert any(line.startswith("left: due, ") for line in verify.drain(system, seconds=0.1))
    assert verify.check_history(system, is_drained=False, audit=[])[0].lost == 1
    inactive = verify.wait_for_recovery(system, 0, seconds=0)
    assert inactive[:4] == [
        "publisher-0",
        "publisher-1",
        "operator-0",
        "2 of 2 processes of worker-0",
    ]


def test_server_faults_are_injected_and_reverted(system: System):
    pid = system.server.pid
    with system.client() as client:
        sha = client.script_load("return 1")
        with fault("flush_scripts", system):
            assert client.script_exists(sha) == [False]
        with fault("fill_memory", system), pytest.raises(redis.OutOfMemoryError):
            client.set("key", "value")
        client.set("key", "value")
    with fault("kill_server", system), system.client() as client:
        assert client.get("key") == b"value"
    assert system.server.pid != pid


def test_proxy_blocks_delays_and_resets_connections(system: System):
    proxy = system.proxy

    def count() -> int:
        with system.client() as client:
            return int(client.get("key") or 0)

    with socket.create_connection(("127.0.0.1", proxy.port)) as client:
        client.sendall(b"INCR key\r\n")
        assert client.recv(64) == b":1\r\n"
        proxy.block("requests")
        client.sendall(b"INCR key\r\n")
        wait_until(lambda: proxy.blocked_connections == 1, "the request")
        assert count() == 1
        proxy.release("requests", late=True)
        assert client.recv(64) == b":2\r\n"
        proxy.block("replies")
        client.sendall(b"INCR key\r\n")
        wait_until(lambda: proxy.blocked_connections == 1, "the reply")
        assert count() == 3
        proxy.release("replies", late=False)
        with pytest.raises(ConnectionResetError):
            client.recv(64)


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.extended
@requires_linux("injecting faults into processes")
def test_short_soak_passes_and_cleans_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    command = [sys.executable, "-m", "proof.soak", "--seconds=20", "--seed=3"]
    process = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    result = json.loads(process.stdout)
    assert result["ok"]
    assert result["delivered"] > 0
    assert list(tmp_path.iterdir()) == []
