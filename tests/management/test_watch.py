"""Tests for the `watch` subcommand."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import call_command

from groupqueue.management.commands import group_queues
from support.servers import Server, free_port, guardian, start_server, wait_until
from tests.management.conftest import QueueHelper, run_cli
from tests.platforms import requires_linux

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.mark.usefixtures("helper")
def test_streams_need_no_isatty() -> None:
    written: list[str] = []
    stream = SimpleNamespace(write=written.append)

    call_command("group_queues", "watch", "--count=1", stdout=stream, stderr=stream)

    assert "default at " in "".join(written)


def test_count_option_limits_number_of_polls(helper: QueueHelper) -> None:
    helper.publish("group")

    result = run_cli("watch", "--count", 3, "--every", 0.01)

    assert result.code == 0
    assert result.stdout.count("default at ") == 3
    # The screen is only cleared on a terminal.
    assert group_queues.CLEAR_SCREEN not in result.stdout


def test_watch_prints_json_lines(helper: QueueHelper) -> None:
    lines = run_cli("watch", "--count", 2, "--every", 0.01, "--json").stdout.splitlines()

    assert [json.loads(line)["queue"] for line in lines] == ["default", "default"]


def test_watch_shows_changes_between_polls(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_queues.Command, "sleep", lambda *_: helper.publish("group"))

    lines = run_cli("watch", "--count", 3, "--json").stdout.splitlines()

    assert [json.loads(line)["totals"]["messages"] for line in lines] == [0, 1, 2]


def test_watch_continues_through_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings
) -> None:
    server = start_server("valkey", tmp_path / "valkey")
    settings.GROUPQUEUE = {"default": {"CONNECTION": server.url}}
    actions = iter([server.stop, server.start])
    monkeypatch.setattr(group_queues.Command, "sleep", lambda *_: next(actions)())
    try:
        result = run_cli("watch", "--count", 3, "--json")
    finally:
        server.stop()

    assert result.code == 0
    assert len(result.stdout.splitlines()) == 2


def test_watch_exit_code_is_3_if_last_poll_failed(settings) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}}

    assert run_cli("watch", "--count", 1).code == 3


@pytest.mark.long
@requires_linux("the state of a process")
def test_ctrl_c_exits_cleanly(default_server: Server, helper: QueueHelper) -> None:
    with subprocess.Popen(
        [sys.executable, "-m", "django", "group_queues", "watch", "--every", "60", "--json"],
        cwd=ROOT,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "tests.settings"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        guardian.watch(process.pid)
        try:
            assert process.stdout is not None
            assert json.loads(process.stdout.readline())["queue"] == "default"
            # A signal that arrives just before a sleep starts is only handled when that sleep ends.
            status = Path(f"/proc/{process.pid}/status")
            wait_until(lambda: "State:\tS" in status.read_text(), "the command to sleep")
            process.send_signal(signal.SIGINT)
            _, stderr = process.communicate(timeout=20)
        finally:
            process.kill()
            process.wait()
            guardian.unwatch(process.pid)

    assert (process.returncode, stderr) == (0, b"")
