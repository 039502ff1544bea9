"""Validate messages and encode them as envelopes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from typing import Any

from groupqueue.conf import QueueConfig, get_backend_options, get_result_ms, is_aware
from groupqueue.conf.task_records import add_former_digest
from groupqueue.core.display_names import TASK_TOPICS, describe_subject, get_name
from groupqueue.core.generated_groups import is_generated, reject_generated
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
from groupqueue.registry import get_handler, warn_if_unhandled
from groupqueue.registry.middleware import installed
from groupqueue.registry.step_warnings import has_formatted_none, log_none, warn_about_order
from groupqueue.registry.tasks import checksum


def prepare(config: QueueConfig, message: Outgoing, result_ms: int = 0) -> Envelope:
    """Build the envelope of a message that is about to be sent, and warn about likely mistakes."""
    envelope = build_envelope(config, message, result_ms)
    if message.topic not in TASK_TOPICS:  # A task's backend knows more about its calls.
        _warn_about_step(config, message, envelope)
    return envelope


def build_envelope(config: QueueConfig, message: Outgoing, result_ms: int = 0) -> Envelope:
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


def _warn_about_step(config: QueueConfig, message: Outgoing, envelope: Envelope) -> None:
    topic, group, key = message.topic, message.group, message.dedup_key
    if group is not None and message.width in (None, 1):
        is_optional = message.expires_in is not None and _lets_group_continue(config, topic)
        warn_about_order(topic, config.name, envelope, is_optional=is_optional)
        if "None" in group and has_formatted_none(group, message.payload):
            log_none(topic, "group")
    if key and "None" in key and has_formatted_none(key, message.payload):
        log_none(topic, "dedup_key")


def _lets_group_continue(config: QueueConfig, topic: str) -> bool:
    handler = get_handler(topic)
    policy = handler.policy_for(config.policy) if handler else config.policy
    return policy.on_exhausted == "dead_letter"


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
    envelope = envelope._replace(retention_ms=get_result_ms(topic, message.payload) or 0)
    return add_former_digest(config.codec, envelope)


def _build_options(config: QueueConfig, message: Outgoing, body: bytes) -> EnvelopeOptions:
    content = body
    if message.dedup_key is not None:
        # Two messages with the same dedup key conflict if their content differs. Headers, such as
        # trace ids, and a task's due time can change when the same message is published again, so
        # they don't count as content.
        payload = _get_compared_payload(message)
        if message.headers or payload is not message.payload:
            content = config.codec.encode(message.topic, payload, None)
    options = build_envelope_options(
        message,
        content,
        default_dedup_window=config.dedup_window,
        default_dedup_by=config.dedup_by,
        aware_only=is_aware(),
    )
    # A caller who passes dedup_by="key" has chosen that nothing else about this message matters.
    if message.dedup_key is not None and message.dedup_by is None and config.dedup_by == "key":
        return options._replace(digest=options.digest + _identify_step(message))
    return options


def _identify_step(message: Outgoing) -> str:
    """Return a suffix for the digest, by which Redis tells a repeat from another step."""
    name = get_name(message.topic, message.payload)
    group = "" if message.group is None or is_generated(message.group) else message.group
    keeps_result = False
    if message.topic in TASK_TOPICS:
        with contextlib.suppress(LookupError, TypeError):  # Its worker reports a malformed task.
            keeps_result = bool(get_backend_options(message.payload).result_retention)
    return f"-{checksum(name)}-{checksum(group)}-{keeps_result:d}"


def _get_compared_payload(message: Outgoing) -> Any:
    """Return a message's payload, or a copy without a task's due time and `overrides_group`."""
    payload = message.payload
    if message.topic not in TASK_TOPICS or not isinstance(payload, dict):
        return payload
    if "overrides_group" in payload:  # Earlier releases don't add this key.
        payload = {key: value for key, value in payload.items() if key != "overrides_group"}
    match payload:
        case {"using": {"run_after": str()} as using}:
            return {**payload, "using": {**using, "run_after": None}}
    return payload


def _validate_headers(topic: str, headers: object) -> None:
    # JSON converts other keys to strings, which could make two keys collide.
    if not isinstance(headers, Mapping) or not all(isinstance(name, str) for name in headers):
        raise InvalidMessage(
            f"the headers of the message for topic {topic!r} must be a mapping with str keys"
        )
