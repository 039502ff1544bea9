"""Tests for the telemetry that depends on the supervisor."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.worker.harness import WorkerHarness

SENTRY_APP = """
import logging

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from tests.worker.project.handlers import traces


class TraceTransport(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            traces.record("event", fields=event["contexts"].get("groupqueue"))


sentry_sdk.init(
    dsn="",
    transport=TraceTransport(),
    release="1.0",
    integrations=[LoggingIntegration(event_level={event_level})],
)
"""
# Behaves like the module that opentelemetry-instrument 0.59b0 puts first in PYTHONPATH.
SITECUSTOMIZE = """
import os

os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].partition(os.pathsep)[2]
open(os.path.join(os.path.dirname(__file__), str(os.getpid())), "w").close()
"""


@pytest.mark.long
@pytest.mark.parametrize("event_level", ["None", "logging.ERROR"])
@pytest.mark.extended
def test_process_death_sends_one_sentry_event(harness: WorkerHarness, event_level: str) -> None:
    harness.add_app("shop", SENTRY_APP.format(event_level=event_level))
    worker = harness.start_worker()

    harness.kill(*harness.wait_for_processes())
    harness.wait_for_processes(2)
    worker.signal()

    assert worker.wait() == 0
    [event] = harness.traces.all("event")
    assert event.fields["exit_code"] == -signal.SIGKILL


@pytest.mark.long
@pytest.mark.extended
def test_opentelemetry_instrument_applies_to_worker_processes(
    harness: WorkerHarness, tmp_path: Path
) -> None:
    directory = tmp_path / "opentelemetry" / "instrumentation" / "auto_instrumentation"
    directory.mkdir(parents=True)
    (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    path = os.pathsep.join([str(directory), harness.environment()["PYTHONPATH"]])

    harness.start_worker(launcher=["env", f"PYTHONPATH={path}"])

    [pid] = harness.wait_for_processes()
    assert (directory / str(pid)).exists()
