"""Decide what Redis stores with a task's message, so that its id resolves.

Everything is derived from the message and the settings, so any process can send a task's row.
"""

from __future__ import annotations

import time

from groupqueue.conf import TaskOptions, get_backend_options, get_config
from groupqueue.core.codec import Codec
from groupqueue.core.display_names import TASK_TOPICS
from groupqueue.core.message_options import get_content_digest
from groupqueue.core.messages import Envelope, EnvelopeOptions

# A task that starts just before it expires needs its record while it runs.
MIN_RETENTION_AFTER_EXPIRY_SECONDS = 3600


def get_waiting_record_ms(
    options: TaskOptions, *, has_group: bool, due_at: float | None, expires_seconds: float | None
) -> int:
    """Return how long to keep the record of a waiting task, or 0 if it doesn't need one."""
    if not options.result_retention:
        return 0
    # An expired task never runs, so no worker would shorten the retention of its record later.
    if expires_seconds:
        extra_seconds = max(options.result_retention, MIN_RETENTION_AFTER_EXPIRY_SECONDS)
        return round((expires_seconds + extra_seconds) * 1000)
    if due_at is not None:
        return options.get_retention_ms(due_at - time.time(), is_finished=False)
    # An ungrouped task can be found by its id.
    return options.get_retention_ms(is_finished=False) if has_group else 0


def request_record(queue: str, envelope: Envelope) -> Envelope:
    """Set the `result_ms` of a message that was read from the outbox, if it is a task."""
    task_options = _read_task_options(queue, envelope)
    if task_options is None:
        return envelope
    options = envelope.options or EnvelopeOptions()
    result_ms = get_waiting_record_ms(
        task_options,
        has_group=envelope.group != envelope.id,
        due_at=int(options.due) / 1000 if options.due else None,
        expires_seconds=options.expires_ms / 1000 if options.expires_ms else None,
    )
    return envelope._replace(result_ms=result_ms)


def request_link(queue: str, envelope: Envelope) -> Envelope:
    """Request a link if a message whose id has been returned is a task with a dedup key."""
    if not (envelope.options and envelope.options.dedup_key):
        return envelope
    task_options = _read_task_options(queue, envelope)
    if task_options is None or not task_options.result_retention:
        return envelope
    retention_ms = task_options.get_retention_ms(is_finished=True)
    return envelope._replace(needs_link=True, retention_ms=retention_ms)


def add_former_digest(codec: Codec, envelope: Envelope) -> Envelope:
    """Let a delayed task match the dedup key of a release that counted `run_after` as content."""
    options = envelope.options or EnvelopeOptions()
    if not (options.dedup_key and options.due and envelope.topic in TASK_TOPICS):
        return envelope
    try:
        payload = codec.decode(envelope.body).payload
        payload.pop("overrides_group", None)  # Those releases don't add this key.
        content = codec.encode(envelope.topic, payload, None)
    except Exception:  # A malformed task mustn't block the outbox. Its worker reports the error.
        return envelope
    group = None if envelope.group == envelope.id else envelope.group
    return envelope._replace(former_digest=get_content_digest(group, content))


def _read_task_options(queue: str, envelope: Envelope) -> TaskOptions | None:
    if envelope.topic not in TASK_TOPICS:
        return None
    try:
        return get_backend_options(get_config(queue).codec.decode(envelope.body).payload)
    except Exception:  # A malformed task mustn't block the outbox. Its worker reports the error.
        return None
