"""A Sentry client that keeps its events in memory."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from typing import Any

import pytest
import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.scope import global_event_processors
from sentry_sdk.transport import Transport

from groupqueue.integrations.sentry import _drop_duplicate_log_events
from groupqueue.registry import middleware

# The options for each way in which the installed version can send spans.
TRACING_MODES: dict[str, dict[str, Any]] = {"tracing": {"traces_sample_rate": 1.0}}
if "trace_lifecycle" in sentry_sdk.consts.DEFAULT_OPTIONS:
    TRACING_MODES["streaming"] = {"traces_sample_rate": 1.0, "trace_lifecycle": "stream"}


class MemoryTransport(Transport):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []
        self.spans: list[dict[str, Any]] = []
        """The attributes of each span, with its "op", "name" and "status"."""

    def capture_envelope(self, envelope: Envelope) -> None:
        for item in envelope.items:
            if item.type == "span":
                for span in json.loads(item.get_bytes())["items"]:
                    data = {name: typed["value"] for name, typed in span["attributes"].items()}
                    self.spans.append(span | data | {"op": data.get("sentry.op")})
            elif item.type == "transaction":
                event = json.loads(item.get_bytes())
                root = event["contexts"]["trace"] | {"description": event["transaction"]}
                for span in (*event["spans"], root):
                    # Early versions store the status of a child span as a tag.
                    data = span.get("tags", {}) | span.get("data", {})
                    self.spans.append(span | data | {"name": span["description"]})
        if event := envelope.get_event():
            self.events.append(event)


def unload_integration() -> None:
    """Return to the state of a new process, which loads the integration on first use."""
    middleware._load_sentry_middleware.cache_clear()
    if _drop_duplicate_log_events in global_event_processors:
        global_event_processors.remove(_drop_duplicate_log_events)


@pytest.fixture
def sentry_options() -> dict[str, Any]:
    return {}


@pytest.fixture
def sentry(sentry_options: dict[str, Any]) -> Iterator[MemoryTransport]:
    """Initialise Sentry for one test, with the default integrations that add or drop events.

    The others would patch the test process for good. Tests of real workers enable all of them.
    """
    unload_integration()
    transport = MemoryTransport()
    sentry_sdk.init(
        dsn="",
        transport=transport,
        release="1.0",
        default_integrations=False,
        integrations=[DedupeIntegration(), LoggingIntegration(event_level=logging.ERROR)],
        **sentry_options,
    )
    with sentry_sdk.isolation_scope():
        yield transport
    sentry_sdk.get_client().close()
    sentry_sdk.Scope.get_global_scope().set_client(None)
