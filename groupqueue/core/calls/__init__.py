"""Builders for the script calls that a shard supports.

Each builder returns a `ScriptCall` for a transport to perform. The arguments and reply of a script
are documented in the header of `groupqueue/lua/<area>/<script>.lua`.
"""

from groupqueue.core.calls.base import *
from groupqueue.core.calls.bulk_jobs import *
from groupqueue.core.calls.coalescing import *
from groupqueue.core.calls.corrections import *
from groupqueue.core.calls.integrity import *
from groupqueue.core.calls.lookups import *
from groupqueue.core.calls.message_ids import *
from groupqueue.core.calls.operations import *
from groupqueue.core.calls.periodic import *
from groupqueue.core.calls.publishing import *
from groupqueue.core.calls.resharding import *
from groupqueue.core.calls.settlements import *
from groupqueue.core.calls.task_results import *
from groupqueue.core.calls.workers import *
