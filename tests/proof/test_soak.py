"""Would a soak notice what goes wrong? Its faults hurt, and nothing wrong passes."""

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

from groupqueue.core.keys import ShardKeys
from proof.checker import Verdict
from proof.event_log import Recorder, read_records
from proof.script_tracing import stamped
from proof.soak import verify
from proof.soak.config import Plan
from proof.soak.faults import EVERYDAY, FAULTS, plan
from proof.soak.processes import REPOSITORY
from proof.soak.run import STRICT, Outcome, parts_of
from proof.soak.system import System
from proof.soak.workload import FATES, calls
from tests.servers import wait_until

FATE_NAMES = tuple(f"handler_{fate.name}" for fate in FATES)


@pytest.fixture
def system(tmp_path: Path) -> Iterator[System]:
    """A queue behind a proxy, without a worker."""
    with stamped(), closing(System("valkey", Plan(folder=str(tmp_path), queue="a", seed=1))) as one:
        yield one


def fault(name: str, system: System, seconds: float = 60) -> Any:
    return FAULTS[name].begin(system, random.Random(1), seconds)


def test_each_fault_and_each_fate_comes_before_any_comes_again():
    steps = plan(3, 14, EVERYDAY)
    assert sorted(step.fault for step in steps) == sorted(EVERYDAY)
    with pytest.raises(ValueError, match="12 faults need 14 seconds, not 10"):
        plan(3, 10, EVERYDAY)
    publishing = calls(5, "publisher-1")
    some = [next(publishing) for _ in range(200)]
    fates = {message.fate for call in some for message in call.messages}
    assert fates >= {fate.name for fate in FATES}


def test_whatever_is_wrong_with_a_part_fails_it():
    for part in parts_of(60):
        sound = Outcome(part=part, faults=Counter([*part.faults, *FATE_NAMES]))
        assert sound.broken == []
        wrong: list[dict[str, Any]] = [
            {"left": ["group-1: due"]},
            {"would_not_end": ["worker-1"]},
            {"stayed_away": ["1 of 2 processes of worker-0"]},
            {"unproven": ["no publish was confirmed"]},
            {"audit_findings": 1},
            {"verdict": Verdict(findings=("I4 double",))},
            *({"verdict": Verdict(**{name: 1})} for name in STRICT if name != "audit_findings"),
            *({"faults": sound.faults - Counter([name])} for name in part.faults),
        ]
        for change in wrong:
            assert len(replace(sound, **change).broken) == 1, change


def test_a_run_in_which_nothing_was_confirmed_or_handled_proves_nothing(tmp_path: Path):
    recorder = Recorder(tmp_path / "some.jsonl")

    def unproven() -> str:
        return ", ".join(verify.unproven(read_records(tmp_path), with_failovers=True))

    recorder.write("publish", phase="unknown", id="1")
    recorder.write("handle", phase="invoke", id="1")
    recorder.write("fault", phase="ok", fault="failover")
    told = "no publish was confirmed, no message was handled, "
    assert unproven() == told + "no publish was confirmed before a failover"
    recorder.write("publish", phase="ok", id="2")
    recorder.write("handle", phase="ok", id="2")
    assert unproven() == "no publish was confirmed before a failover"
    recorder.write("fault", phase="ok", fault="failover")
    assert unproven() == ""


def test_only_the_last_line_of_a_killed_process_may_be_torn(tmp_path: Path):
    Recorder(tmp_path / "killed.jsonl").write("handle", phase="invoke", id="1")
    with (tmp_path / "killed.jsonl").open("a") as file:
        file.write('{"at_ns":12,"event":"han')
    assert [record.event for record in read_records(tmp_path)] == ["handle"]
    (tmp_path / "odd.jsonl").write_text("no record\n")
    with pytest.raises(ValueError, match=r"odd\.jsonl:1 is no record"):
        read_records(tmp_path)


def test_messages_that_are_left_or_lost_and_workers_that_stay_away_are_named(system: System):
    assert verify.drain(system, seconds=0.1) == []
    with closing(system.transport()) as transport, system.client() as client:
        for group in ("lost", "left"):
            transport.publish(group, b"{}")
        client.delete(ShardKeys(system.prefix).fifo("lost"))
    assert any("left-over" in fault for fault in verify.audit(system.plan))
    assert any(line.startswith("left: due, ") for line in verify.drain(system, seconds=0.1))
    assert verify.judge(system, is_drained=False, audit=[])[0].lost == 1
    away = verify.wait_for_all(system, 0, seconds=0)
    assert away[:4] == ["publisher-0", "publisher-1", "operator-0", "2 of 2 processes of worker-0"]


def test_faults_of_the_server_hurt_and_end(system: System):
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


def test_the_proxy_swallows_delivers_late_and_cuts(system: System):
    proxy = system.proxy

    def count() -> int:
        with system.client() as client:
            return int(client.get("key") or 0)

    with socket.create_connection(("127.0.0.1", proxy.port)) as client:
        client.sendall(b"INCR key\r\n")
        assert client.recv(64) == b":1\r\n"
        proxy.swallow("requests")
        client.sendall(b"INCR key\r\n")
        wait_until(lambda: proxy.caught == 1, "the request")
        assert count() == 1
        proxy.release("requests", late=True)
        assert client.recv(64) == b":2\r\n"
        proxy.swallow("replies")
        client.sendall(b"INCR key\r\n")
        wait_until(lambda: proxy.caught == 1, "the reply")
        assert count() == 3
        proxy.release("replies", late=False)
        with pytest.raises(ConnectionResetError):
            client.recv(64)


@pytest.mark.long
@pytest.mark.timeout(0)
def test_a_short_soak_passes_and_removes_its_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    command = [sys.executable, "-m", "proof.soak", "--seconds=20", "--seed=3"]
    answer = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert answer.returncode == 0, answer.stderr
    result = json.loads(answer.stdout)
    assert result["ok"]
    assert result["delivered"] > 0
    assert list(tmp_path.iterdir()) == []
