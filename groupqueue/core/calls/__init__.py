"""Builders for the script calls that a shard supports.

There is one module for each folder of `groupqueue/lua`, so `calls.worker.renew()` builds the call
to `lua/worker/renew.lua`. The script's header documents its arguments and reply.
"""

from groupqueue.core.calls import (  # noqa: F401 - makes them attributes
    common,
    dead_letters,
    durable,
    eviction,
    history,
    inspection,
    integrity,
    operations,
    publish,
    scheduling,
    sharding,
    tasks,
    worker,
)
from groupqueue.core.calls.common import Flow, ScriptCall, arun_flow, run_flow
from groupqueue.core.calls.worker import FetchResult, Preference
from groupqueue.core.settlements import Settlement

__all__ = [
    "FetchResult",
    "Flow",
    "Preference",
    "ScriptCall",
    "Settlement",
    "Turned",
    "arun_flow",
    "run_flow",
]

Turned = FetchResult  # Former name, kept for compatibility.
