"""Ordered message groups for Django, backed by Redis or Valkey."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from groupqueue.common.lazy_exports import export_lazily

if TYPE_CHECKING:
    from groupqueue import exceptions as exceptions
    from groupqueue.core.calls import FetchResult as FetchResult
    from groupqueue.core.calls import Preference as Preference
    from groupqueue.core.calls import Settlement as Settlement
    from groupqueue.core.codec import Codec as Codec
    from groupqueue.core.codec import Content as Content
    from groupqueue.core.codec import JSONCodec as JSONCodec
    from groupqueue.core.delivery import Delivery as Delivery
    from groupqueue.core.inspection.dead_letters import DeadLetter as DeadLetter
    from groupqueue.core.inspection.dead_letters import DeadLetterFilter as DeadLetterFilter
    from groupqueue.core.inspection.dead_letters import DeadLetterPage as DeadLetterPage
    from groupqueue.core.inspection.error_summary import ErrorOverview as ErrorOverview
    from groupqueue.core.inspection.explanations import Explanation as Explanation
    from groupqueue.core.inspection.group_ranking import RankedGroups as RankedGroups
    from groupqueue.core.inspection.halted_group_finder import HaltFilter as HaltFilter
    from groupqueue.core.inspection.message_finder import SearchResult as SearchResult
    from groupqueue.core.inspection.message_status import MessageStatus as MessageStatus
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

    def __getattr__(name: str) -> Any: ...  # The names of earlier releases.


__version__ = "0.7.7"

# Importing this package doesn't load Django, which makes it safe to use in a settings module.
export_lazily(
    globals(),
    {
        "exceptions": "exceptions CallEnded HandlerTimeout Reject Retry Snooze",
        "core.calls": "FetchResult Preference Settlement",
        "core.codec": "Codec Content JSONCodec",
        "core.delivery": "Delivery",
        "core.inspection.dead_letters": "DeadLetter DeadLetterFilter DeadLetterPage",
        "core.inspection.explanations": "Explanation",
        "core.inspection.group_ranking": "RankedGroups",
        "core.inspection.message_status": "MessageStatus",
        "core.inspection.message_finder": "SearchResult",
        "core.inspection.snapshot": "GroupView HeldGroups Snapshot TierView WorkerView",
        "core.inspection.stored_messages": "MessagePage Scheduled ScheduledPage StoredMessage",
        "core.inspection.topic_backlog": "TopicBacklog",
        "core.inspection.trends": "Trend",
        "core.message_history": "History HistoryEntry",
        "core.messages": "Lease Message Outgoing",
        "core.operations.audit_log": "Action",
        "core.operations.bulk_jobs": "BulkJob JobView",
        "core.inspection.error_summary": "ErrorOverview",
        "core.inspection.halted_group_finder": "HaltFilter",
        "core.operations.integrity": "Fault IntegrityReport",
        "handlers": "Handler handler",
        "publishing": "apublish apublish_many publish publish_many",
        "queues": "PartialQueue Queue get_queue",
        "transport.async_redis": "AsyncRedisTransport",
        "transport.connections": "aclose close",
        "transport.redis": "RedisTransport",
    },
)
globals()["__all__"].append("__version__")
