"""Speed up heartbeats, and read what they report."""

from __future__ import annotations

from typing import Any

from tests.management.conftest import run_cli
from tests.worker.harness import WorkerHarness

FAST_HEARTBEATS = {
    "groupqueue.worker.services.heartbeats.HEARTBEAT_SECONDS": 0.1,
    "groupqueue.worker.services.heartbeats.REGISTRY_TTL_MS": 3000,
}


def get_workers(harness: WorkerHarness) -> list[dict[str, Any]]:
    return run_cli("workers", "--queue", harness.queue, "--json").document["workers"]
