"""Builders for the script calls that a shard supports.

There is one module for each folder of `groupqueue/lua`, so `calls.worker.renew()` builds the call
to `lua/worker/renew.lua`. The script's header documents its arguments and reply.

A process that never calls Redis needs few of these modules, so they are imported on first use.
`transport.base` imports the rest, before any call is sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from groupqueue.common.lazy_exports import export_lazily

if TYPE_CHECKING:
    from groupqueue.core.calls import common as common
    from groupqueue.core.calls import dead_letters as dead_letters
    from groupqueue.core.calls import durable as durable
    from groupqueue.core.calls import eviction as eviction
    from groupqueue.core.calls import history as history
    from groupqueue.core.calls import inspection as inspection
    from groupqueue.core.calls import integrity as integrity
    from groupqueue.core.calls import operations as operations
    from groupqueue.core.calls import publish as publish
    from groupqueue.core.calls import scheduling as scheduling
    from groupqueue.core.calls import sharding as sharding
    from groupqueue.core.calls import tasks as tasks
    from groupqueue.core.calls import worker as worker
    from groupqueue.core.calls.common import Flow as Flow
    from groupqueue.core.calls.common import ScriptCall as ScriptCall
    from groupqueue.core.calls.common import arun_flow as arun_flow
    from groupqueue.core.calls.common import run_flow as run_flow
    from groupqueue.core.calls.worker import FetchResult as FetchResult
    from groupqueue.core.calls.worker import Preference as Preference
    from groupqueue.core.calls.worker import Turned as Turned
    from groupqueue.core.settlements import Settlement as Settlement

export_lazily(
    globals(),
    {
        "common": "common Flow ScriptCall arun_flow run_flow",
        "dead_letters": "dead_letters",
        "durable": "durable",
        "eviction": "eviction",
        "history": "history",
        "inspection": "inspection",
        "integrity": "integrity",
        "operations": "operations",
        "publish": "publish",
        "scheduling": "scheduling",
        "sharding": "sharding",
        "tasks": "tasks",
        "worker": "worker FetchResult Preference Settlement Turned",
    },
)
