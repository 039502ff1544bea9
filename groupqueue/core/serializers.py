"""How is a queue's state written as JSON? With stable names, ISO 8601 and lengths in seconds."""

from __future__ import annotations

import dataclasses
import datetime
import json
from collections.abc import Mapping
from typing import Any

from groupqueue.core.inspection.aggregation import sum_tiers
from groupqueue.core.inspection.details import DeadLetter, Explanation, Scheduled, StoredMessage
from groupqueue.core.inspection.search import MessageLocation
from groupqueue.core.inspection.snapshot import GroupView, Snapshot
from groupqueue.core.inspection.trends import Trend
from groupqueue.core.operations.audit_log import Action
from groupqueue.core.operations.bulk_jobs import JobView, encode_job
from groupqueue.core.operations.error_summary import ErrorKind
from groupqueue.core.operations.integrity import Fault
from groupqueue.core.schedules import Upcoming


def snapshot_to_dict(snapshot: Snapshot) -> dict[str, Any]:
    """Return the numbers of a snapshot, without single groups."""
    document = snapshot_header_to_dict(snapshot) | {
        "tiers": [_fields(tier) for tier in snapshot.tiers],
        "totals": sum_tiers(snapshot.tiers),
        "halted": snapshot.halted,
        "dead_letters": snapshot.dead_letters,
        "unhandled": [_fields(topic) for topic in snapshot.unhandled],
        "clock_back_seconds": snapshot.clock_back_seconds,
        "counters": dict(sorted(snapshot.counters.items())),
        "leases_counted_fully": snapshot.leases_counted_fully,
        "workers": [_fields(worker) for worker in snapshot.workers],
    }
    if snapshot.shards or snapshot.worker_count > len(snapshot.workers):
        document["worker_count"] = snapshot.worker_count
    if snapshot.shards:
        document["shards"] = [_shard_document(part) for part in snapshot.shards]
    return document


def snapshot_header_to_dict(snapshot: Snapshot) -> dict[str, Any]:
    """Return when a snapshot was taken, and whether the queue was stopped then."""
    return {
        "taken_at": _plain(snapshot.taken_at),
        "stopped_since": _plain(snapshot.stopped_since),
        "stopped_reason": snapshot.stopped_reason,
        "is_rate_limited": snapshot.is_rate_limited,
    }


def _shard_document(part: Snapshot) -> dict[str, Any]:
    return {
        "shard": part.shard,
        **sum_tiers(part.tiers),
        "halted": part.halted,
        "dead_letters": part.dead_letters,
        "stopped_since": _plain(part.stopped_since),
    }


def trend_document(trend: Trend) -> dict[str, Any]:
    """Return what happened minute by minute, and by topic."""
    return _fields(trend)


def group_document(view: GroupView) -> dict[str, Any]:
    """Return what is known of a group."""
    return _fields(view)


def error_kind_document(kind: ErrorKind) -> dict[str, Any]:
    """Return a kind of error, and how many groups have it."""
    return _fields(kind)


def place_document(place: MessageLocation) -> dict[str, Any]:
    """Return where a message is."""
    return _fields(place)


def explanation_to_dict(found: Explanation) -> dict[str, Any]:
    """Return a group's state, the reason for it, and the worker that has the lease."""
    return group_document(found.group) | {
        "state": found.state,
        "reason": found.reason,
        "groups_ahead": found.groups_ahead,
        "groups_above": found.groups_above,
        "leased_since": _plain(found.leased_since),
        "holder_fields": dict(found.holder),
        "abandoned": [_fields(worker) for worker in found.abandoned],
        "stopped_since": _plain(found.stopped_since),
        "stopped_reason": found.stopped_reason,
        **({} if found.shard is None else {"shard": found.shard}),
    }


def message_to_dict(message: StoredMessage, *, with_payload: bool = False) -> dict[str, Any]:
    """Return a message, with payload and headers only if `with_payload` is true."""
    document = {
        "id": message.id,
        "topic": message.topic,
        "published_at": _plain(message.published_at),
        "size_bytes": message.size_bytes,
    }
    if with_payload:
        document["payload"] = json_or_repr(message.payload)
        document["headers"] = json_or_repr(dict(message.headers))
    return document


def dead_letter_to_dict(dead_letter: DeadLetter) -> dict[str, Any]:
    """Return a dead letter."""
    return _fields(dead_letter) | {"message": message_to_dict(dead_letter.message)}


def scheduled_to_dict(scheduled: Scheduled) -> dict[str, Any]:
    """Return a scheduled message; published with `hold`, it is in its group and None here."""
    message = scheduled.message
    return _fields(scheduled) | {"message": message_to_dict(message) if message else None}


def action_document(action: Action) -> dict[str, Any]:
    """Return what an operator has done."""
    return _fields(action)


def job_to_dict(job: JobView) -> dict[str, Any]:
    """Return a job and how far it is."""
    return _fields(job) | {"asked": json.loads(encode_job(job.asked)) if job.asked else None}


def schedule_document(upcoming: Upcoming) -> dict[str, Any]:
    """Return when a periodic message comes next."""
    return _fields(upcoming)


def fault_to_dict(fault: Fault) -> dict[str, Any]:
    """Return a fault of a queue's data."""
    return {name: value for name, value in fault._asdict().items() if value is not None} | {
        "level": fault.level,
        "text": fault.text,
        "mendable": fault.is_mendable,
    }


def json_or_repr(value: Any) -> Any:
    """Return a payload, or its repr if JSON cannot represent it, as with other codecs."""
    try:
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError, RecursionError):
        return repr(value)
    return value


def _fields(value: Any) -> dict[str, Any]:
    return {
        each.name: _plain(getattr(value, each.name))
        for each in dataclasses.fields(value)
        if each.name != "message"
    }


def _plain(value: Any) -> Any:
    if isinstance(value, datetime.datetime):
        return value.isoformat(timespec="milliseconds")
    if isinstance(value, tuple):
        return [_fields(each) for each in value]
    return dict(value) if isinstance(value, Mapping) else value
