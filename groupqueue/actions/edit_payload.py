"""Edit the payload of a halted message and retry it in place."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from django.db import Error
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.core import calls
from groupqueue.core.codec import Content
from groupqueue.core.delivery import Delivery
from groupqueue.core.messages import Lease
from groupqueue.core.operations.halted_group_search import read_halted_head
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument, PayloadTooLarge
from groupqueue.handlers import Handler, registered
from groupqueue.payloads import changes
from groupqueue.payloads.visibility import get_visible_data
from groupqueue.queues import Queue
from groupqueue.worker.execution.preparation import validate_payload

TASK_FIELDS = {"args": list, "kwargs": dict}


@dataclass(frozen=True, slots=True)
class EditableMessage:
    """A halted message whose payload can be edited."""

    lease: Lease
    content: Content
    handler: Handler[Any]

    @property
    def digest(self) -> str:
        """The digest of the stored body."""
        return _get_digest(self.lease.payload)

    @property
    def is_task(self) -> bool:
        """Whether the message is a task, in which case only `args` and `kwargs` are editable."""
        return self.handler.check_arguments is not None

    @property
    def value(self) -> Any:
        """The editable part of the payload."""
        payload = self.content.payload
        return {name: payload.get(name) for name in TASK_FIELDS} if self.is_task else payload

    @property
    def text(self) -> str:
        """`value` as JSON."""
        return changes.format_json(self.value, indent=2)


@dataclass(frozen=True, slots=True)
class Revision:
    """A valid new body for a message, and how its payload differs from the stored one."""

    body: bytes
    differences: Sequence[changes.Change]

    @property
    def diff(self) -> str:
        """The differences, with one line for each old or new value."""
        return changes.format_diff(self.differences)

    @property
    def removed_keys(self) -> list[str]:
        """The keys that only the stored payload has."""
        return changes.get_removed_keys(self.differences)

    @property
    def warning(self) -> str:
        """A sentence that names the removed keys, or an empty string if there are none."""
        keys = self.removed_keys
        return _("This edit removes: %s.") % ", ".join(keys) if keys else ""


def read(
    queue: Queue, group: str, message_id: str = "", digest: str | None = None
) -> EditableMessage | ActionResult:
    """Return a group's halted message, or a result that explains why it can't be edited."""
    config, halted_id = conf.get_config(queue.name), queue.explain(group).halted_id
    flow = queue.shards.run_for_group(
        group, lambda prefix: read_halted_head(prefix, group, message_id or halted_id)
    )
    if not halted_id or not (lease := queue.run(flow)):
        return _reject("not halted", group)
    try:
        content = config.codec.decode(lease.payload)
        is_json = json.loads(json.dumps(content.payload, allow_nan=False)) == content.payload
    except Exception:  # A custom codec can raise anything.
        is_json = False
    if not is_json:
        return _reject("unsupported", group)
    visible = get_visible_data(queue.name, content).get("payload", changes.MISSING)
    if visible != content.payload:  # Saving it would store the placeholders.
        return _reject("redacted", group)
    if not (handler := registered().get(content.topic)):
        return _reject("no handler", group)
    message = EditableMessage(lease, content, handler)
    if outcome := _check_handler(message, queue.name):
        return _reject(outcome, group)
    return message if digest in (None, message.digest) else _reject("changed", group)


def revise(queue: Queue, message: EditableMessage, change: str | Sequence[str]) -> Revision:
    """Validate a change without saving it.

    `change` is either the whole new payload as JSON, or a list of `KEY=VALUE` assignments.

    Raises:
        InvalidArgument: If `change` is malformed, or the handler would not accept the result.
        InvalidMessage: If the message is too large or cannot be encoded.
    """
    config = conf.get_config(queue.name)
    if not isinstance(change, str):
        value = changes.assign(message.value, change)
    else:
        try:
            value = changes.parse_json(change)
        except ValueError as error:
            raise InvalidArgument(_("The payload is not valid JSON: %s") % error) from None
    body = _encode(message, value, config)
    return Revision(body, list(changes.compare(message.value, value)))


def edit(
    context: ActionContext,
    group: str,
    change: str | Sequence[str],
    *,
    message_id: str = "",
    digest: str | None,
) -> ActionResult:
    """Change a halted message's payload and retry it. See `revise` for `change` and the errors.

    Pass the id and digest of the `EditableMessage` that the operator saw.
    """
    queue = context.queue
    message = read(queue, group, message_id, digest)
    if isinstance(message, ActionResult):
        return message
    revision = revise(queue, message, change)
    lease, body = message.lease, revision.body
    has_successor = _has_successor(queue, message)
    flow = queue.shards.run_for_group(
        group, lambda prefix: calls.operations.edit(prefix, group, lease.id, lease.payload, body)
    )
    if (outcome := queue.run(flow)) != "ok":
        return _reject(outcome, group)
    result = make_result(
        "ok",
        _(
            "Changed the payload and queued message %(id)s for a retry (old digest: %(former)s,"
            " new digest: %(digest)s)."
        ),
        group=group,
        id=lease.id,
        former=message.digest,
        digest=_get_digest(body),
        removed_keys=revision.removed_keys,
    )
    if has_successor:
        result = result.with_warning(
            _(
                "The handler uses coalesce=True, so the next message in the group may supersede"
                " the edited one."
            )
        )
    result = context.record(result, group, count=1)
    # Keys are part of the payload, so they stay out of the audit log.
    return result.with_warning(revision.warning) if revision.warning else result


def _has_successor(queue: Queue, message: EditableMessage) -> bool:
    """Return whether coalescing could discard this message in favour of the group's next one."""
    handler, delivery = message.handler, Delivery(message.lease, message.content, queue.name)
    if not (handler.resolve(delivery) if handler.resolve else handler).coalesce:
        return False
    if queue.explain(delivery.group).group.width:
        return False
    following = queue.peek(delivery.group, start=1, limit=1).messages
    return bool(following) and following[0].name == delivery.name


def _encode(message: EditableMessage, payload: Any, config: conf.QueueConfig) -> bytes:
    if message.is_task:
        types = isinstance(payload, dict) and {name: type(item) for name, item in payload.items()}
        if types != TASK_FIELDS:
            raise InvalidArgument(
                _(
                    'Only the arguments of a task can be edited. Use the format {"args": […],'
                    ' "kwargs": {…}}, or keys such as args.0 and kwargs.name.'
                )
            )
        payload = message.content.payload | payload
    body = config.codec.encode(message.content.topic, payload, message.content.headers)
    if len(body) > config.max_payload_bytes:
        raise PayloadTooLarge(
            _("The edited message is %(size)d bytes, but MAX_PAYLOAD_BYTES is %(limit)d.")
            % {"size": len(body), "limit": config.max_payload_bytes}
        )
    handler, content = message.handler, config.codec.decode(body)
    if handler.check_arguments:
        problem = handler.check_arguments(content.payload)
    else:
        lease = message.lease._replace(payload=body)
        problem = validate_payload(handler, Delivery(lease, content, config.name))
    if problem:
        raise InvalidArgument(_("The handler would reject this payload: %s") % problem)
    return body


def _check_handler(message: EditableMessage, queue: str) -> str:
    """Return why an edited payload wouldn't reach the handler, or an empty string if it would."""
    if message.is_task and not isinstance(message.content.payload, dict):
        return "unsupported"
    handler, delivery = message.handler, Delivery(message.lease, message.content, queue)
    if not (using := (handler.resolve(delivery) if handler.resolve else handler).once):
        return ""
    from groupqueue.outbox.inbox import queries as inbox_queries  # noqa: PLC0415 - needs the outbox app

    try:
        return "handled" if delivery.id in inbox_queries.read(using, [delivery]).handled_ids else ""
    except Error:
        return "unavailable"


def _get_digest(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()[:16]


def _reject(outcome: str, group: str) -> ActionResult:
    reasons = {
        "not halted": _("the message is not halted, or is no longer in the group."),
        "changed": _("the payload has changed since it was displayed."),
        "expired": _("the message has expired."),
        "unsupported": _("the payload is corrupt or cannot be represented as JSON."),
        "redacted": _("SHOW_PAYLOADS hides or redacts the payload."),
        "no handler": _("this project has no handler to validate the payload against."),
        "handled": _(
            "the inbox records the message as already handled, so a retry would not call the"
            " handler."
        ),
        "unavailable": _(
            "the inbox could not be queried to check whether the message was already handled."
        ),
    }
    text = _("Cannot edit the payload in group %(group)s: %(reason)s")
    params = {"group": printable(group), "reason": reasons[outcome]}
    return ActionResult(outcome, text % params, {"group": group})
