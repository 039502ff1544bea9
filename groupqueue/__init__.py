"""Ordered message groups for Django, backed by Redis or Valkey."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from groupqueue.common import compat

if TYPE_CHECKING:
    from groupqueue import exceptions as exceptions
    from groupqueue.core.calls import FetchResult as FetchResult
    from groupqueue.core.calls import Settlement as Settlement
    from groupqueue.core.codec import Codec as Codec
    from groupqueue.core.codec import Content as Content
    from groupqueue.core.codec import JSONCodec as JSONCodec
    from groupqueue.core.delivery import Delivery as Delivery
    from groupqueue.core.inspection.dead_letters import DeadLetter as DeadLetter
    from groupqueue.core.inspection.dead_letters import DeadLetterFilter as DeadLetterFilter
    from groupqueue.core.inspection.dead_letters import DeadLetterPage as DeadLetterPage
    from groupqueue.core.inspection.explanations import Explanation as Explanation
    from groupqueue.core.inspection.group_ranking import RankedGroups as RankedGroups
    from groupqueue.core.inspection.message_status import MessageStatus as MessageStatus
    from groupqueue.core.inspection.search import SearchResult as SearchResult
    from groupqueue.core.inspection.snapshot import GroupView as GroupView
    from groupqueue.core.inspection.snapshot import HeldGroups as HeldGroups
    from groupqueue.core.inspection.snapshot import Snapshot as Snapshot
    from groupqueue.core.inspection.snapshot import TierView as TierView
    from groupqueue.core.inspection.snapshot import WorkerView as WorkerView
    from groupqueue.core.inspection.stored_messages import MessagePage as MessagePage
    from groupqueue.core.inspection.stored_messages import Scheduled as Scheduled
    from groupqueue.core.inspection.stored_messages import ScheduledPage as ScheduledPage
    from groupqueue.core.inspection.stored_messages import StoredMessage as StoredMessage
    from groupqueue.core.inspection.topic_backlog import TopicBacklog as TopicBacklog
    from groupqueue.core.inspection.trends import Trend as Trend
    from groupqueue.core.message_history import History as History
    from groupqueue.core.message_history import HistoryEntry as HistoryEntry
    from groupqueue.core.messages import Lease as Lease
    from groupqueue.core.messages import Message as Message
    from groupqueue.core.messages import Outgoing as Outgoing
    from groupqueue.core.operations.audit_log import Action as Action
    from groupqueue.core.operations.bulk_jobs import BulkJob as BulkJob
    from groupqueue.core.operations.bulk_jobs import JobView as JobView
    from groupqueue.core.operations.error_summary import ErrorOverview as ErrorOverview
    from groupqueue.core.operations.halted_group_search import HaltFilter as HaltFilter
    from groupqueue.core.operations.integrity import Fault as Fault
    from groupqueue.core.operations.integrity import IntegrityReport as IntegrityReport
    from groupqueue.exceptions import CallEnded as CallEnded
    from groupqueue.exceptions import HandlerTimeout as HandlerTimeout
    from groupqueue.exceptions import Reject as Reject
    from groupqueue.exceptions import Retry as Retry
    from groupqueue.exceptions import Snooze as Snooze
    from groupqueue.handlers import Handler as Handler
    from groupqueue.handlers import handler as handler
    from groupqueue.publishing import apublish as apublish
    from groupqueue.publishing import apublish_many as apublish_many
    from groupqueue.publishing import publish as publish
    from groupqueue.publishing import publish_many as publish_many
    from groupqueue.queues import PartialQueue as PartialQueue
    from groupqueue.queues import Queue as Queue
    from groupqueue.queues import get_queue as get_queue
    from groupqueue.transport.async_redis import AsyncRedisTransport as AsyncRedisTransport
    from groupqueue.transport.connections import aclose as aclose
    from groupqueue.transport.connections import close as close
    from groupqueue.transport.redis import RedisTransport as RedisTransport

__version__ = "0.1.0"

# The module that defines each public name. Names are imported lazily so that importing this
# package doesn't load Django, which makes it safe to use in a settings module.
_EXPORTS = {
    "Action": "groupqueue.core.operations.audit_log",
    "ScheduledPage": "groupqueue.core.inspection.stored_messages",
    "AsyncRedisTransport": "groupqueue.transport.async_redis",
    "IntegrityReport": "groupqueue.core.operations.integrity",
    "BulkJob": "groupqueue.core.operations.bulk_jobs",
    "CallEnded": "groupqueue.exceptions",
    "Codec": "groupqueue.core.codec",
    "Content": "groupqueue.core.codec",
    "DeadLetter": "groupqueue.core.inspection.dead_letters",
    "Delivery": "groupqueue.core.delivery",
    "ErrorOverview": "groupqueue.core.operations.error_summary",
    "Explanation": "groupqueue.core.inspection.explanations",
    "Fault": "groupqueue.core.operations.integrity",
    "GroupView": "groupqueue.core.inspection.snapshot",
    "HaltFilter": "groupqueue.core.operations.halted_group_search",
    "Handler": "groupqueue.handlers",
    "HandlerTimeout": "groupqueue.exceptions",
    "HeldGroups": "groupqueue.core.inspection.snapshot",
    "JSONCodec": "groupqueue.core.codec",
    "JobView": "groupqueue.core.operations.bulk_jobs",
    "Lease": "groupqueue.core.messages",
    "DeadLetterFilter": "groupqueue.core.inspection.dead_letters",
    "DeadLetterPage": "groupqueue.core.inspection.dead_letters",
    "Message": "groupqueue.core.messages",
    "History": "groupqueue.core.message_history",
    "HistoryEntry": "groupqueue.core.message_history",
    "TopicBacklog": "groupqueue.core.inspection.topic_backlog",
    "MessageStatus": "groupqueue.core.inspection.message_status",
    "Outgoing": "groupqueue.core.messages",
    "PartialQueue": "groupqueue.queues",
    "MessagePage": "groupqueue.core.inspection.stored_messages",
    "Queue": "groupqueue.queues",
    "RankedGroups": "groupqueue.core.inspection.group_ranking",
    "RedisTransport": "groupqueue.transport.redis",
    "Reject": "groupqueue.exceptions",
    "Retry": "groupqueue.exceptions",
    "Scheduled": "groupqueue.core.inspection.stored_messages",
    "SearchResult": "groupqueue.core.inspection.search",
    "Settlement": "groupqueue.core.calls",
    "Snapshot": "groupqueue.core.inspection.snapshot",
    "Snooze": "groupqueue.exceptions",
    "StoredMessage": "groupqueue.core.inspection.stored_messages",
    "TierView": "groupqueue.core.inspection.snapshot",
    "Trend": "groupqueue.core.inspection.trends",
    "FetchResult": "groupqueue.core.calls",
    "WorkerView": "groupqueue.core.inspection.snapshot",
    "aclose": "groupqueue.transport.connections",
    "apublish": "groupqueue.publishing",
    "apublish_many": "groupqueue.publishing",
    "close": "groupqueue.transport.connections",
    "get_queue": "groupqueue.queues",
    "handler": "groupqueue.handlers",
    "publish": "groupqueue.publishing",
    "publish_many": "groupqueue.publishing",
}

__all__ = [
    "Action",
    "AsyncRedisTransport",
    "BulkJob",
    "CallEnded",
    "Codec",
    "Content",
    "DeadLetter",
    "DeadLetterFilter",
    "DeadLetterPage",
    "Delivery",
    "ErrorOverview",
    "Explanation",
    "Fault",
    "FetchResult",
    "GroupView",
    "HaltFilter",
    "Handler",
    "HandlerTimeout",
    "HeldGroups",
    "History",
    "HistoryEntry",
    "IntegrityReport",
    "JSONCodec",
    "JobView",
    "Lease",
    "Message",
    "MessagePage",
    "MessageStatus",
    "Outgoing",
    "PartialQueue",
    "Queue",
    "RankedGroups",
    "RedisTransport",
    "Reject",
    "Retry",
    "Scheduled",
    "ScheduledPage",
    "SearchResult",
    "Settlement",
    "Snapshot",
    "Snooze",
    "StoredMessage",
    "TierView",
    "TopicBacklog",
    "Trend",
    "WorkerView",
    "__version__",
    "aclose",
    "apublish",
    "apublish_many",
    "close",
    "exceptions",
    "get_queue",
    "handler",
    "publish",
    "publish_many",
]
__all__ += list(compat.RENAMES[__name__])


def __getattr__(name: str) -> Any:
    if name == "exceptions":
        return importlib.import_module("groupqueue.exceptions")
    name = compat.RENAMES[__name__].get(name, name)
    if name not in _EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(_EXPORTS[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
