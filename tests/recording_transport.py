"""Fake transports that record published messages instead of sending them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from groupqueue.core.codec import JSONCodec
from groupqueue.core.messages import Envelope
from groupqueue.publishing import sending, transactions


class Recorder:
    """A record of the publish calls made to all queues."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, list[Envelope]]] = []
        self.awaited = 0
        """The number of calls made through an async transport."""
        self.errors: dict[str, Exception] = {}
        """Errors to raise on every call, by queue."""
        self.error_at_call: dict[int, Exception] = {}
        """Errors to raise once, by call index."""

    @property
    def payloads(self) -> list[list[Any]]:
        """The payloads of each call."""
        return [decode_payloads(envelopes) for _, envelopes in self.calls]

    @property
    def all_payloads(self) -> list[Any]:
        """The payloads of all calls as a flat list."""
        return [payload for payloads in self.payloads for payload in payloads]

    @property
    def payloads_by_queue(self) -> list[tuple[str, list[Any]]]:
        """The queue and payloads of each call."""
        return [(queue, decode_payloads(envelopes)) for queue, envelopes in self.calls]

    def perform(self, queue: str, envelopes: Sequence[Envelope]) -> None:
        """Record a call, or raise the configured error."""
        error = self.error_at_call.pop(len(self.calls), None) or self.errors.get(queue)
        if error is not None:
            raise error
        self.calls.append((queue, list(envelopes)))


class Transport:
    """A fake sync transport that never reports duplicates."""

    def __init__(self, recorder: Recorder, queue: str) -> None:
        self._recorder = recorder
        self._queue = queue

    def publish_envelopes(self, envelopes: Sequence[Envelope], **_shard: object) -> dict[int, str]:
        self._recorder.perform(self._queue, envelopes)
        return {}


class AsyncTransport(Transport):
    """A fake async transport that never reports duplicates."""

    async def publish_envelopes(
        self, envelopes: Sequence[Envelope], **_shard: object
    ) -> dict[int, str]:  # type: ignore[override]
        self._recorder.awaited += 1
        self._recorder.perform(self._queue, envelopes)
        return {}


def recording(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    """Replace the publishing transports with fakes, and return their recorder."""
    recorder = Recorder()
    connections = SimpleNamespace(
        get_transport=partial(Transport, recorder),
        get_async_transport=partial(AsyncTransport, recorder),
    )
    for module in (sending, transactions):
        monkeypatch.setattr(module, "transport", SimpleNamespace(connections=connections))
    return recorder


def decode_payloads(envelopes: Sequence[Envelope]) -> list[Any]:
    return [JSONCodec().decode(envelope.body).payload for envelope in envelopes]
