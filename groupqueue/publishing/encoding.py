"""Validate messages and encode them as envelopes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from groupqueue.conf import QueueConfig, is_aware
from groupqueue.conf.task_records import add_former_digest
from groupqueue.core.display_names import TASK_TOPICS, describe_subject, get_name
from groupqueue.core.generated_groups import reject_generated
from groupqueue.core.identifiers import new_id
from groupqueue.core.message_options import build_envelope_options
from groupqueue.core.message_validation import priority_to_tier, validate_group, validate_topic
from groupqueue.core.messages import Envelope, EnvelopeOptions, Outgoing
from groupqueue.core.shard_layout import colocate_id
from groupqueue.exceptions import (
    InvalidMessage,
    PayloadTooLarge,
)
from groupqueue.publishing.middleware import trace_send, with_headers
from groupqueue.registry import warn_if_unhandled
from groupqueue.registry.middleware import installed


def prepare(config: QueueConfig, message: Outgoing, result_ms: int = 0) -> Envelope:
    """Validate a message, add the middleware's headers and encode it. `result_ms` is for tasks."""
    topic = validate_topic(message.topic)
    group = message.group
    warn_if_unhandled(topic)
    tier = config.default_priority
    if message.priority is not None:
        tier = priority_to_tier(message.priority)
    if message.headers is not None:
        _validate_headers(topic, message.headers)
    if group is not None:
        validate_group(group)
        if topic not in TASK_TOPICS:  # A task's own group is checked when it is resolved.
            reject_generated(group)
    middleware = installed(config)
    if not middleware:
        return _encode(config, message, tier, result_ms)
    message = with_headers(middleware, message, config.name)
    name = get_name(topic, message.payload)
    try:
        return _encode(config, message, tier, result_ms, name=name, headers=message.headers)
    except InvalidMessage:
        # The message may already have a span, so its trace must show that it wasn't sent.
        rejected = Envelope(
            id="", group="", tier=tier, body=b"", topic=topic, name=name, headers=message.headers
        )
        with trace_send(config, [rejected]):
            raise


def prepare_all(config: QueueConfig, messages: Iterable[Outgoing]) -> list[Envelope]:
    """Prepare the messages of `publish_many`. An error names the index of its message."""
    envelopes = []
    for index, message in enumerate(messages):
        if not isinstance(message, Outgoing):
            raise InvalidMessage(
                f"message {index} of publish_many must be an Outgoing, got {type(message).__name__}"
            )
        try:
            envelopes.append(prepare(config, message))
        except InvalidMessage as error:
            error_class = PayloadTooLarge if isinstance(error, PayloadTooLarge) else InvalidMessage
            raise error_class(f"message {index} of publish_many: {error}") from error
    return envelopes


def _encode(
    config: QueueConfig,
    message: Outgoing,
    tier: int,
    result_ms: int,
    *,
    name: str = "",
    headers: Mapping[str, Any] | None = None,
) -> Envelope:
    """Encode a message and give it an id. `name` and `headers` are only needed for tracing."""
    topic = message.topic
    group = message.group
    body = config.codec.encode(topic, message.payload, message.headers)
    if len(body) > config.max_payload_bytes:
        subject = describe_subject(topic, message.payload)
        raise PayloadTooLarge(
            f"the encoded message for {subject} is {len(body)} bytes; the limit is"
            f" {config.max_payload_bytes} (GROUPQUEUE[{config.name!r}]['MAX_PAYLOAD_BYTES'])"
        )
    raw_options = message.options
    options = _build_options(config, message, body) if raw_options else None
    message_id = new_id()
    if group is None and message.dedup_key is not None:
        # Messages with the same dedup key must go to the same shard.
        message_id = colocate_id(message_id, message.dedup_key)
    elif group is not None and config.shards.setting > 1:
        # Lets a lookup by id try the right shard first.
        message_id = colocate_id(message_id, group)
    # An ungrouped message gets a group of its own, which is named after the message.
    group_name = message_id if group is None else group
    envelope = Envelope(
        message_id, group_name, tier, body, options, topic, raw_options, name, headers, result_ms
    )
    if message.dedup_key is None:
        return envelope
    return add_former_digest(config.codec, envelope)


def _build_options(config: QueueConfig, message: Outgoing, body: bytes) -> EnvelopeOptions:
    content = body
    if message.dedup_key is not None:
        # Two messages with the same dedup key conflict if their content differs. Headers, such as
        # trace ids, and a task's due time can change when the same message is published again, so
        # they don't count as content.
        payload = _without_run_after(message)
        if message.headers or payload is not message.payload:
            content = config.codec.encode(message.topic, payload, None)
    return build_envelope_options(
        message,
        content,
        default_dedup_window=config.dedup_window,
        default_dedup_by=config.dedup_by,
        aware_only=is_aware(),
    )


def _without_run_after(message: Outgoing) -> Any:
    """Return a message's payload or, for a delayed task, a copy with `run_after` set to None."""
    match message.payload:
        case {"using": {"run_after": str()} as using} if message.topic in TASK_TOPICS:
            return {**message.payload, "using": {**using, "run_after": None}}
    return message.payload


def _validate_headers(topic: str, headers: object) -> None:
    # JSON converts other keys to strings, which could make two keys collide.
    if not isinstance(headers, Mapping) or not all(isinstance(name, str) for name in headers):
        raise InvalidMessage(
            f"the headers of the message for topic {topic!r} must be a mapping with str keys"
        )
