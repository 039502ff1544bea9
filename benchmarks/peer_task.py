"""The task used to benchmark groupqueue's django.tasks backend against other queues."""

from __future__ import annotations

from typing import Any

from benchmarks.peers import base_program
from groupqueue.tasks import task


@task(group="{group}")
def handle_peer_task(group: str, payload: Any) -> None:  # noqa: ARG001
    """Run the handler shared by all queues."""
    base_program.handle(payload)
