"""Cancel one message, whether it is in Redis, in the outbox or waiting for a commit."""

from __future__ import annotations

import contextlib
from functools import partial

from django.db import connections
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.actions.message_details import find_message
from groupqueue.actions.scheduled_messages import find_groups
from groupqueue.core import calls
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.inspection.stored_messages import decode_body
from groupqueue.core.message_validation import validate_group
from groupqueue.core.messages import Envelope
from groupqueue.core.operations import cancellation
from groupqueue.exceptions import InvalidArgument
from groupqueue.outbox.backlog import find_unfinished, get_outbox_databases
from groupqueue.outbox.listing import translate_errors
from groupqueue.publishing import transactions
from groupqueue.queues import Queue

MAX_SEARCH_CALLS = 100


def cancel(context: ActionContext, message_id: str, group: str = "") -> ActionResult:
    """Cancel a waiting message, or ask a running task to stop. Without `group`, search for it."""
    queue = context.queue
    if not (group := group or "".join(find_groups(queue, message_id))):
        with contextlib.suppress(InvalidArgument):  # The id is malformed.
            group = find_message(queue.partial(), message_id, max_calls=MAX_SEARCH_CALLS).group
    status = cancel_message(queue, message_id, group and validate_group(group), is_task=False)
    if status == "ok":
        result = make_result("ok", _("Cancelled message %(id)s."), id=message_id)
    elif status == "asked":
        result = make_result("ok", _("Asked the running task %(id)s to stop."), id=message_id)
    else:
        text = _("Message %(id)s is not scheduled or waiting, or wasn't found.")
        result = make_result("not scheduled", text, id=message_id)
    return context.record(
        result, message_id, count=int(status == "ok"), groups=[group] if group else []
    )


def cancel_message(queue: Queue, message_id: str, group: str = "", *, is_task: bool) -> str:
    """Return a status of the `cancel_message` script, or "asked" if a leased task was marked.

    `group` is needed for a message that has neither a row nor a task record. With `is_task`, other
    messages are ignored.
    """
    if not (message_id.isascii() and message_id.isalnum()):
        return "gone"
    request, config = Cancellation(group, message_id), conf.get_config(queue.name)
    # Look in the order in which a message moves.
    unsent = transactions.find_unsent(queue.name, message_id)
    envelope, using, key, is_rejected = _find_row(queue.name, message_id)
    if envelope:
        from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app

        source = "durable" if config.durable else "outbox"
        with translate_errors(using):
            request = request._replace(source=source, database=queries.read_database_name(using))
    elif envelope := unsent:
        request = request._replace(source="caller")
    read = partial(calls.tasks.result, message_id=message_id)
    if found := envelope or queue.run(queue.shards.run_for_message(message_id, read, bool)):
        content = decode_body(message_id, 0, found.body, config.codec)
        request = request._replace(
            group=found.group,
            body=found.body if envelope else b"",
            retention_ms=conf.get_result_ms(content.topic, content.payload),
        )
    elif is_task:
        request = request._replace(retention_ms=0)
    if not request.group or (is_task and request.retention_ms is None):
        return "gone"
    flow = partial(cancellation.cancel, request=request._replace(may_stop=True))
    status, _cursor = queue.run(queue.shards.run_for_group(request.group, flow))
    if status in ("ok", "removed"):
        transactions.discard_unsent(queue.name, message_id)
        # A sender or the relay deletes the other rows. A transaction would keep them locked.
        if key and (unsent or is_rejected or not connections[using].in_atomic_block):
            with translate_errors(using):
                queries.delete_keys(using, [key])
    return "asked" if status == "leased" and request.retention_ms is not None else status


def _find_row(queue: str, message_id: str) -> tuple[Envelope | None, str, int, bool]:
    """Return a row's message and database, its key unless it is kept, and if it was rejected."""
    for using in get_outbox_databases(queue):
        from groupqueue.outbox import queries  # noqa: PLC0415 - needs the outbox app

        with translate_errors(using):
            for key, data, name, reason in queries.find(
                using, [message_id], "id, envelope, queue, refused"
            ):
                if name == queue:
                    return queries.deserialize(bytes(data)), using, key, bool(reason)
            if (kept := find_unfinished(queue, message_id, [using])) and not kept[1]:
                return kept[0], using, 0, False
    return None, "", 0, False
