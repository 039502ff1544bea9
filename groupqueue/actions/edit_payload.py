"""Edit the payload of a halted message and retry it in place."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import Error
from django.utils.crypto import salted_hmac
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.actions import payload_changes
from groupqueue.actions.base import ActionContext, ActionResult, make_result
from groupqueue.core import calls
from groupqueue.core.codec import Codec, Content
from groupqueue.core.delivery import Delivery
from groupqueue.core.inspection.halted_group_finder import read_halted_head
from groupqueue.core.messages import Lease
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import InvalidArgument, PayloadTooLarge
from groupqueue.handlers import Handler, registered
from groupqueue.handlers.validation import validate_payload
from groupqueue.queues import Queue
from groupqueue.reports.payload_visibility import get_visible_data
from groupqueue.worker import tasks

TASK_FIELDS = {"args": list, "kwargs": dict}
"""The editable fields of a task's payload, and their types."""


@dataclass(frozen=True, slots=True)
class EditableMessage:
    """A halted message whose payload can be edited."""

    lease: Lease
    """The stored message, in the form in which a worker receives it. Nothing is leased."""
    content: Content
    handler: Handler[Any]

    @property
    def digest(self) -> str:
        """The digest of the stored body."""
        return _get_digest(self.lease.payload)

    @property
    def is_task(self) -> bool:
        """Whether the message is a task, in which case only its arguments are editable."""
        return self.handler.check_arguments is not None

    @property
    def value(self) -> Any:
        """The editable part of the payload."""
        payload = self.content.payload
        if not self.is_task:
            return payload
        return {name: payload.get(name) for name in TASK_FIELDS} | self.types_field

    @property
    def types_field(self) -> dict[str, Any]:
        """The editable `types` field, if the message is a task with arguments such as UUIDs."""
        payload = self.content.payload
        return {"types": payload["types"]} if self.is_task and "types" in payload else {}

    @property
    def text(self) -> str:
        """`value` as JSON."""
        return payload_changes.format_json(self.value, indent=2)


@dataclass(frozen=True, slots=True)
class Revision:
    """A valid new body for a message, and how its payload differs from the stored one."""

    body: bytes
    differences: Sequence[payload_changes.Change]

    @property
    def diff(self) -> str:
        """The differences, with one line for each old or new value."""
        return payload_changes.format_diff(self.differences)

    @property
    def removed_keys(self) -> list[str]:
        """The keys that only the stored payload has."""
        return payload_changes.get_removed_keys(self.differences)

    @property
    def warning(self) -> str:
        """A sentence that names the removed keys, or an empty string if there are none."""
        keys = self.removed_keys
        return _("This edit removes: %s.") % ", ".join(keys) if keys else ""


def read(
    queue: Queue, group: str, message_id: str = "", digest: str | None = None
) -> EditableMessage | ActionResult:
    """Return a group's halted message, or a result that explains why it can't be edited.

    If `message_id` or `digest` is given, the message must match it.
    """
    config = conf.get_config(queue.name)
    lease = _read_halted(queue, group, message_id)
    if not lease:
        return _reject("not halted", group)

    content = _decode_if_json(lease.payload, config.codec)
    if content is None:
        return _reject("unsupported", group)
    visible = get_visible_data(queue.name, content).get("payload", payload_changes.MISSING)
    if visible != content.payload:  # Saving a redacted payload would store its placeholders.
        return _reject("redacted", group)

    handler = registered().get(content.topic)
    if not handler:
        return _reject("no handler", group)
    message = EditableMessage(lease, content, handler)
    rejection = _check_handler(message, queue.name)
    if rejection:
        return _reject(rejection, group)
    has_changed = digest is not None and digest != message.digest
    return _reject("changed", group) if has_changed else message


def revise(queue: Queue, message: EditableMessage, change: str | Sequence[str]) -> Revision:
    """Validate a change without saving it.

    `change` is either the whole new payload as JSON, or a list of `KEY=VALUE` assignments.

    Raises:
        InvalidArgument: If `change` is malformed, or the handler would not accept the result.
        InvalidMessage: If the message is too large or cannot be encoded.
    """
    config = conf.get_config(queue.name)
    if not isinstance(change, str):
        value = payload_changes.assign(message.value, change)
    else:
        try:
            value = payload_changes.parse_json(change)
        except ValueError as error:
            raise InvalidArgument(_("The payload is not valid JSON: %s") % error) from None
        if isinstance(value, dict):  # Omitting the types must not turn arguments into strings.
            value = message.types_field | value
    body = _encode(message, value, config)
    _validate_for_handler(message, body, config)
    return Revision(body, list(payload_changes.compare(message.value, value)))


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
    lease = message.lease
    body = revision.body
    has_successor = _has_successor(queue, message)
    flow = queue.shards.run_for_group(
        group, lambda prefix: calls.operations.edit(prefix, group, lease.id, lease.payload, body)
    )
    outcome = queue.run(flow)
    if outcome != "ok":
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
    # This warning names keys of the payload, so it is added after the audit log is written.
    return result.with_warning(revision.warning) if revision.warning else result


def _read_halted(queue: Queue, group: str, message_id: str) -> Lease | None:
    """Read the halted message with this id or, without an id, the group's first halted message."""
    halted_id = queue.explain(group).halted_id
    if not halted_id:
        return None
    flow = queue.shards.run_for_group(
        group, lambda prefix: read_halted_head(prefix, group, message_id or halted_id)
    )
    return queue.run(flow)


def _decode_if_json(body: bytes, codec: Codec) -> Content | None:
    """Decode a body, or return None if it is corrupt or if JSON would alter its payload."""
    try:
        content = codec.decode(body)
        as_json = json.dumps(content.payload, allow_nan=False)
        return content if json.loads(as_json) == content.payload else None
    except Exception:  # A custom codec can raise anything.
        return None


def _resolve_handler(handler: Handler[Any], delivery: Delivery[Any]) -> Handler[Any]:
    """Return the handler with this message's options. Tasks share a topic, but not options."""
    tasks.install()
    return handler.resolve(delivery) if handler.resolve else handler


def _has_successor(queue: Queue, message: EditableMessage) -> bool:
    """Return whether coalescing could discard this message in favour of the group's next one."""
    delivery = Delivery(message.lease, message.content, queue.name)
    if not _resolve_handler(message.handler, delivery).coalesce:
        return False
    if queue.explain(delivery.group).group.width:  # The message is alone in its subgroup.
        return False
    following = queue.peek(delivery.group, start=1, limit=1).messages
    return bool(following) and following[0].name == delivery.name


def _encode(message: EditableMessage, value: Any, config: conf.QueueConfig) -> bytes:
    """Return the message's body with `value` in place of the editable part of its payload."""
    payload = value
    if message.is_task:
        if not _has_only_task_fields(message, value):
            raise InvalidArgument(
                _(
                    'Only the arguments of a task can be edited. Use the format {"args": […],'
                    ' "kwargs": {…}}, or keys such as args.0 and kwargs.name.'
                )
            )
        payload = message.content.payload | value
    body = config.codec.encode(message.content.topic, payload, message.content.headers)
    if len(body) > config.max_payload_bytes:
        raise PayloadTooLarge(
            _("The edited message is %(size)d bytes, but MAX_PAYLOAD_BYTES is %(limit)d.")
            % {"size": len(body), "limit": config.max_payload_bytes}
        )
    return body


def _has_only_task_fields(message: EditableMessage, value: object) -> bool:
    if not isinstance(value, dict):
        return False
    types = {name: type(item) for name, item in value.items()}
    return types == TASK_FIELDS | dict.fromkeys(message.types_field, dict)


def _validate_for_handler(message: EditableMessage, body: bytes, config: conf.QueueConfig) -> None:
    """Decode and validate a new body as a worker would."""
    handler = message.handler
    content = config.codec.decode(body)
    if handler.check_arguments:
        problem = handler.check_arguments(content.payload)
    else:
        lease = message.lease._replace(payload=body)
        problem = validate_payload(handler, Delivery(lease, content, config.name))
    if problem:
        raise InvalidArgument(_("The handler would reject this payload: %s") % problem)


def _check_handler(message: EditableMessage, queue: str) -> str:
    """Return why an edited payload wouldn't reach the handler, or an empty string if it would."""
    if message.is_task and not isinstance(message.content.payload, dict):
        return "unsupported"
    delivery = Delivery(message.lease, message.content, queue)
    inbox_database = _resolve_handler(message.handler, delivery).once
    if not inbox_database:
        return ""
    from groupqueue.outbox.inbox import queries as inbox_queries  # noqa: PLC0415 - needs the outbox app

    try:
        handled_ids = inbox_queries.read(inbox_database, [delivery]).handled_ids
    except Error:
        return "unavailable"
    return "handled" if delivery.id in handled_ids else ""


def _get_digest(body: bytes) -> str:
    """Return a keyed digest, so that readers of the audit log can't test guesses of a payload."""
    sign = partial(salted_hmac, "groupqueue.edit", body, algorithm="sha256")
    try:
        signature = sign()
    except ImproperlyConfigured:  # A project without SECRET_KEY has no admin either.
        signature = sign(secret="")
    return signature.hexdigest()[:16]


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
