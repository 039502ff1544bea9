"""A queue's statistics as JSON, for the `stats` subcommand and the monitoring endpoint."""

from __future__ import annotations

from typing import Any

from groupqueue.conf import get_config
from groupqueue.core import json_output
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.outbox.backlog import Backlog
from groupqueue.queues import Queue


def serialize_stats(queue: Queue, snapshot: Snapshot, backlog: Backlog | None) -> dict[str, Any]:
    """Serialize a snapshot with the queue's rate limits, resharding phase and outbox backlog."""
    document = json_output.snapshot_to_dict(snapshot) | get_effective_rates(queue, snapshot)
    layout = queue.shards.layout
    if layout.phase:
        document["resharding"] = {"from": layout.former, "to": layout.shards, "phase": layout.phase}
    if backlog is not None:
        document["outbox"] = backlog.to_dict() | {"kept": backlog.kept}
    return document


def get_effective_rates(queue: Queue, snapshot: Snapshot) -> dict[str, str]:
    """Return the queue's rate limit and the default rate limit for its groups."""
    configured = get_config(queue.name).rates
    queue_rate = configured.queue.text if configured.queue else ""
    group_rate = configured.group.text if configured.group else ""
    # The snapshot only has a rate if an operator has overridden the setting.
    return {"rate": snapshot.rate or queue_rate, "group_rate": group_rate}
