"""Backends for Django's Tasks framework, with support for groups.

Names are imported lazily because tools such as Celery import every app's `tasks` module, even if
the Tasks framework isn't installed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from groupqueue.common.lazy_exports import export_lazily

if TYPE_CHECKING:
    from groupqueue.core.task_results import Progress as Progress
    from groupqueue.tasks.backends import DummyBackend as DummyBackend
    from groupqueue.tasks.backends import GroupQueueBackend as GroupQueueBackend
    from groupqueue.tasks.backends import ImmediateBackend as ImmediateBackend
    from groupqueue.tasks.bulk import aenqueue_many as aenqueue_many
    from groupqueue.tasks.bulk import enqueue_many as enqueue_many
    from groupqueue.tasks.decorators import GroupTask as GroupTask
    from groupqueue.tasks.decorators import task as task
    from groupqueue.tasks.progress import araise_if_cancelled as araise_if_cancelled
    from groupqueue.tasks.progress import raise_if_cancelled as raise_if_cancelled
    from groupqueue.tasks.progress import report_progress as report_progress
    from groupqueue.tasks.redaction import redact_arguments as redact_arguments
    from groupqueue.tasks.results import acancel as acancel
    from groupqueue.tasks.results import aget_progress as aget_progress
    from groupqueue.tasks.results import cancel as cancel
    from groupqueue.tasks.results import get_progress as get_progress
    from groupqueue.tasks.stored_results import GroupTaskError as GroupTaskError

export_lazily(
    globals(),
    {
        "backends": "DummyBackend GroupQueueBackend ImmediateBackend",
        "bulk": "aenqueue_many enqueue_many",
        "decorators": "GroupTask task",
        "progress": "Progress araise_if_cancelled raise_if_cancelled report_progress",
        "redaction": "redact_arguments",
        "results": "acancel aget_progress cancel get_progress",
        "stored_results": "GroupTaskError",
    },
)
