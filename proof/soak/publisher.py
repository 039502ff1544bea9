"""Publish the workload and log each outcome: `python -m proof.soak.publisher NAME`."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

import django
from django.db import transaction

from groupqueue import Outgoing, apublish, apublish_many, publish, publish_many
from groupqueue.core.identifiers import new_id
from groupqueue.core.shard_layout import colocate_id
from groupqueue.exceptions import (
    GroupFull,
    GroupQueueError,
    InvalidMessage,
    PartlyPublished,
    ServerOutOfMemory,
)
from groupqueue.publishing import encoding
from groupqueue.transport.error_translation import CommandNotExecuted
from proof.event_log import Recorder
from proof.soak.config import RunConfig, StopSignal, get_run_config
from proof.soak.workload import Message, PublishCall, generate_calls, remove_disruptive_faults

# These errors guarantee that nothing was stored.
REJECTIONS = (GroupFull, InvalidMessage, ServerOutOfMemory)
# Delay before the next publish after an error.
PAUSE_SECONDS = 0.2


class Publisher:
    """Publishes the seeded workload at a limited rate and logs each outcome."""

    def __init__(self, config: RunConfig, name: str, stop_signal: StopSignal) -> None:
        self._config = config
        self._stop_signal = stop_signal
        self._is_async = name.endswith("1")
        # A restarted publisher gets a new name, so that it doesn't repeat its messages.
        generation = len(list(config.records.glob(f"{name}-*.jsonl")))
        self._name = f"{name}-{generation}"
        self._recorder = Recorder(config.records / f"{self._name}.jsonl")
        self._loop = asyncio.Runner()
        # Messages with a handler fault are retried, so that the run covers every fault.
        self._to_retry: deque[Message] = deque()

    def run(self) -> None:
        """Publish until SIGTERM is received. A call that is in progress is allowed to finish."""
        started, sent = time.monotonic(), 0
        with self._loop:
            for call in generate_calls(self._config.seed, self._name):
                if self._to_retry:
                    self._publish(PublishCall("one", [self._to_retry.popleft()]))
                self._publish(call)
                sent += len(call.messages)
                ahead = started + sent / self._config.rate - time.monotonic()
                if ahead < -1:  # Don't try to catch up after an outage.
                    started -= ahead
                if self._stop_signal.wait(ahead):
                    return

    def _publish(self, call: PublishCall) -> None:
        if self._config.is_steady:
            call = remove_disruptive_faults(call, is_async=self._is_async)
        repeats = 2 if call.messages[0].options.get("dedup_key") else 1
        for _ in range(repeats):
            message_ids = [self._new_id(message) for message in call.messages]
            self._record("invoke", call.messages, message_ids, method=call.method)
            try:
                stored = self._send(call, message_ids)
            except GroupQueueError as error:
                self._record_error(call.messages, message_ids, error)
            else:
                for message, message_id, stored_id in zip(
                    call.messages, message_ids, stored, strict=True
                ):
                    # A duplicate is not stored under its own id.
                    phase = "ok" if stored_id == message_id else "fail"
                    self._record(phase, [message], [message_id], stored_as=stored_id)

    def _new_id(self, message: Message) -> str:
        """Return a new message id that maps to the message's shard.

        Publishing would change an id that maps to a different shard.
        """
        name = message.group or message.options.get("dedup_key")
        return colocate_id(new_id(), name) if name else new_id()

    def _send(self, call: PublishCall, message_ids: Sequence[str]) -> list[str]:
        """Publish messages with the given ids and return the ids of the stored messages."""
        # The ids were logged before the call, so the library must use the same ones.
        encoding.new_id = iter(message_ids).__next__  # type: ignore[attr-defined]
        queue, outgoing = self._config.queue, [_outgoing(message) for message in call.messages]
        first = outgoing[0]
        options: dict[str, Any] = {
            "group": first.group,
            "queue": queue,
            **call.messages[0].options,
        }
        match call.method:
            case "one":
                return [publish(first.topic, first.payload, **options)]
            case "many":
                return publish_many(outgoing, queue=queue)
            case "async one":
                return [self._loop.run(apublish(first.topic, first.payload, **options))]
            case "async many":
                return self._loop.run(apublish_many(outgoing, queue=queue))
            case _:
                with transaction.atomic():
                    return [publish_many([message], queue=queue)[0] for message in outgoing]

    def _record_error(
        self, messages: Sequence[Message], message_ids: Sequence[str], error: GroupQueueError
    ) -> None:
        if isinstance(error, PartlyPublished):
            # An exception note means that a replica did not confirm some of the messages.
            phase = "unknown" if hasattr(error, "__notes__") else "ok"
            for number in error.stored:
                self._record(phase, [messages[number]], [message_ids[number]])
            rest = [number for number in range(len(messages)) if number not in error.stored]
            messages, message_ids = [messages[n] for n in rest], [message_ids[n] for n in rest]
            error = error.__cause__
        description = f"{type(error).__name__}: {error}"[:200]
        is_rejected = isinstance(error, REJECTIONS) or isinstance(
            error.__cause__, CommandNotExecuted
        )
        self._record("fail" if is_rejected else "unknown", messages, message_ids, error=description)
        self._to_retry += [message for message in messages if message.times]
        if not isinstance(error, GroupFull):
            self._stop_signal.wait(PAUSE_SECONDS)

    def _record(
        self, phase: Any, messages: Sequence[Message], message_ids: Sequence[str], **fields: Any
    ) -> None:
        for message, message_id in zip(messages, message_ids, strict=True):
            self._recorder.write(
                "publish",
                phase=phase,
                id=message_id,
                group=message.group or message_id,
                queue=self._config.queue,
                **fields,
            )


def _outgoing(message: Message) -> Outgoing:
    payload = {"fault": message.fault, "times": message.times}
    return Outgoing(message.topic, payload, group=message.group, **message.options)


def main(name: str) -> None:
    django.setup()
    config = get_run_config()
    if config is None:
        raise SystemExit("publishers must be started by `python -m proof.soak`")
    Publisher(config, name, StopSignal()).run()


if __name__ == "__main__":
    main(sys.argv[1])
