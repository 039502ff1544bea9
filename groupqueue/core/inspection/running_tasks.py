"""Find the messages of running tasks, by matching workers' reports with their current leases."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.codec import Codec
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.inspection.running_calls import RunningCall
from groupqueue.core.inspection.snapshot import WorkerView, decode_int, decode_text
from groupqueue.core.inspection.stored_messages import StoredMessage, decode_message
from groupqueue.core.messages import from_epoch_ms
from groupqueue.core.shard_router import Shards
from groupqueue.exceptions import ServerUnavailable

ROUNDING_SECONDS = 0.002
CLOCK_DRIFT_RATIO = 0.001


class WorkerCall(NamedTuple):
    """A call, and the worker that reported it."""

    worker: WorkerView
    call: RunningCall


class _Lease(NamedTuple):
    token: int
    holder: str
    message: StoredMessage


def read_running_tasks(
    shards: Shards, codec: Codec, running: Sequence[WorkerCall]
) -> Flow[dict[int, StoredMessage]]:
    """Return the messages of the tasks that are still running, by their index in `running`.

    The calls must be sorted longest first. A report has no message ids, so a worker's calls in a
    concurrent group are paired with its leases in the order in which they began.
    """
    tasks = {
        index: item
        for index, item in enumerate(running[: calls.inspection.MAX_GROUPS_LISTED_PER_CALL])
        if item.call.topic in TASK_TOPICS and item.call.groups
    }
    groups = sorted({item.call.groups[0] for item in tasks.values()})

    def read(prefix: str, indexes: list[int]) -> Flow[Sequence[list[_Lease]]]:
        reply = yield calls.inspection.leased(prefix, [groups[index] for index in indexes])
        return [_decode_leases(rows, codec) for rows in reply]

    try:
        leases = dict(zip(groups, (yield from shards.run_for_groups(groups, read)), strict=True))
    except ServerUnavailable:  # The caller can still list the calls.
        return {}
    messages = {}
    for index, item in tasks.items():
        candidates = leases[item.call.groups[0]]
        lease = next((lease for lease in candidates if _may_belong_to(lease, item)), None)
        if lease:
            candidates.remove(lease)
            messages[index] = lease.message
    return messages


def _decode_leases(rows: Sequence[Sequence[bytes]], codec: Codec) -> list[_Lease]:
    leases = [
        _Lease(decode_int(token), decode_text(holder), decode_message(element, codec))
        for token, holder, element in rows
    ]
    return sorted(leases, key=attrgetter("token"))


def _may_belong_to(lease: _Lease, item: WorkerCall) -> bool:
    worker, call = item
    if lease.holder != worker.id or lease.message.name != call.name:
        return False
    # If the lease is younger than the call, that call has ended since the worker's heartbeat.
    claimed_at = from_epoch_ms(lease.token // 1000)  # A token is the time of the claim in µs.
    age = worker.seen_at - claimed_at
    return age.total_seconds() >= call.seconds * (1 - CLOCK_DRIFT_RATIO) - ROUNDING_SECONDS
