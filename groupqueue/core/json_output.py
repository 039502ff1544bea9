"""Serialize queue state as JSON, with stable keys, ISO 8601 times and durations in seconds."""

from __future__ import annotations

import dataclasses
import datetime
import json
from collections.abc import Mapping
from typing import Any

from groupqueue.common.compat import with_old_keys
from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.inspection.snapshot import Snapshot
from groupqueue.core.inspection.snapshot_merging import sum_tiers
from groupqueue.core.inspection.stored_messages import Scheduled, StoredMessage
from groupqueue.core.message_history import History
from groupqueue.core.operations.bulk_jobs import JobView, encode_job
from groupqueue.core.operations.integrity import Fault


def to_dict(instance: Any) -> dict[str, Any]:
    """Serialize a dataclass, omitting any `message` field so that payloads aren't exposed."""
    fields = {
        field.name: _to_json_value(getattr(instance, field.name))
        for field in dataclasses.fields(instance)
        if field.name != "message" and not field.name.startswith("_")
    }
    return with_old_keys(type(instance), fields)


def history_to_dict(history: History) -> dict[str, Any]:
    """Serialize the history's entries and the start of the recorded period."""
    return {
        "entries": list(map(to_dict, history.entries)),
        "since": _to_json_value(history.since),
        "is_complete": history.is_complete,
    }


def snapshot_to_dict(snapshot: Snapshot) -> dict[str, Any]:
    """Serialize a snapshot's totals and workers, omitting individual groups."""
    data = snapshot_header_to_dict(snapshot) | {
        "tiers": [to_dict(tier) for tier in snapshot.tiers],
        "totals": sum_tiers(snapshot.tiers),
        "halted": snapshot.halted,
        "dead_letters": snapshot.dead_letters,
        "unhandled": [to_dict(topic) for topic in snapshot.unhandled],
        "clock_back_seconds": snapshot.clock_back_seconds,
        "data_lost_at": _to_json_value(snapshot.data_lost_at),
        "replayed": snapshot.replayed,
        "counters": dict(sorted(snapshot.counters.items())),
        "leases_counted_fully": snapshot.leases_counted_fully,
        "workers": [to_dict(worker) for worker in snapshot.workers],
    }
    if snapshot.lost_workers:
        data["lost_workers"] = [to_dict(worker) for worker in snapshot.lost_workers]
    if snapshot.paused_topics:
        data["paused_topics"] = [to_dict(pause) for pause in snapshot.paused_topics]
    if snapshot.snoozed:
        data["snoozed"] = to_dict(snapshot.snoozed)
    if snapshot.shards or snapshot.worker_count > len(snapshot.workers):
        data["worker_count"] = snapshot.worker_count
    if snapshot.shards:
        data["shards"] = [_shard_to_dict(shard) for shard in snapshot.shards]
    return data


def snapshot_header_to_dict(snapshot: Snapshot) -> dict[str, Any]:
    """Serialize a snapshot's time and whether the queue was stopped or rate-limited."""
    return {
        "taken_at": _to_json_value(snapshot.taken_at),
        "stopped_since": _to_json_value(snapshot.stopped_since),
        "stopped_reason": snapshot.stopped_reason,
        "is_rate_limited": snapshot.is_rate_limited,
    }


def _shard_to_dict(shard: Snapshot) -> dict[str, Any]:
    return {
        "shard": shard.shard,
        **sum_tiers(shard.tiers),
        "halted": shard.halted,
        "dead_letters": shard.dead_letters,
        "stopped_since": _to_json_value(shard.stopped_since),
    }


def explanation_to_dict(explanation: Explanation) -> dict[str, Any]:
    """Serialize a group's state, the reason for it and its lease holder."""
    return to_dict(explanation.group) | {
        "state": explanation.state,
        "reason": explanation.reason,
        "groups_ahead": explanation.groups_ahead,
        "groups_above": explanation.groups_above,
        "leased_since": _to_json_value(explanation.leased_since),
        "holder_fields": dict(explanation.holder),
        "abandoned": [to_dict(worker) for worker in explanation.abandoned],
        "stopped_since": _to_json_value(explanation.stopped_since),
        "stopped_reason": explanation.stopped_reason,
        **({} if explanation.shard is None else {"shard": explanation.shard}),
    }


def message_to_dict(message: StoredMessage, *, with_payload: bool = False) -> dict[str, Any]:
    """Serialize a message. The payload and headers are only included on request."""
    data = {
        "id": message.id,
        "topic": message.topic,
        "name": message.name,
        "published_at": _to_json_value(message.published_at),
        "size_bytes": message.size_bytes,
    }
    if with_payload:
        data["payload"] = json_or_repr(message.payload)
        data["headers"] = json_or_repr(dict(message.headers))
    return data


def dead_letter_to_dict(dead_letter: DeadLetter) -> dict[str, Any]:
    """Serialize a dead letter without its payload."""
    return to_dict(dead_letter) | {"message": message_to_dict(dead_letter.message)}


def scheduled_to_dict(scheduled: Scheduled) -> dict[str, Any]:
    """Serialize a scheduled message.

    The "message" field is None if the message was published with `hold`.
    """
    message = scheduled.message
    return to_dict(scheduled) | {"message": message_to_dict(message) if message else None}


def job_to_dict(job: JobView) -> dict[str, Any]:
    """Serialize a bulk job's definition and progress."""
    return to_dict(job) | {"asked": json.loads(encode_job(job.request)) if job.request else None}


def fault_to_dict(fault: Fault) -> dict[str, Any]:
    """Serialize an integrity fault."""
    fields = with_old_keys(Fault, fault._asdict())
    return {name: value for name, value in fields.items() if value is not None} | {
        "level": fault.level,
        "text": fault.text,
        "mendable": fault.is_repairable,
    }


def json_or_repr(value: Any) -> Any:
    """Return a value unchanged if it is JSON serializable, otherwise its repr()."""
    try:
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError, RecursionError):
        return repr(value)
    return value


def _to_json_value(value: Any) -> Any:
    if isinstance(value, datetime.datetime):
        return value.isoformat(timespec="milliseconds")
    if isinstance(value, tuple):
        return [item if isinstance(item, str) else to_dict(item) for item in value]
    return dict(value) if isinstance(value, Mapping) else value
