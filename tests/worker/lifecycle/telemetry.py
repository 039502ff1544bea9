"""Record what a worker logs and sends to Sentry. Import this module to enable it."""

from __future__ import annotations

import logging
import threading
from typing import Any

import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from tests.worker.project.handlers import is_open, traces
from tests.worker.traces import wait_until


class TraceTransport(Transport):
    """Records events and flushes. A flush hangs if the gate "stuck-exporter" is open."""

    def capture_envelope(self, envelope: Envelope) -> None:
        if event := envelope.get_event():
            errors: Any = event.get("exception", {}).get("values", [])
            frames = [f for error in errors for f in error.get("stacktrace", {}).get("frames", [])]
            context: Any = event.get("contexts", {}).get("groupqueue", {})
            traces.record(
                "sentry_event",
                errors=[error["type"] for error in errors],
                functions=[frame["function"] for frame in frames],
                group=context.get("group"),
                name=context.get("name") or context.get("topic"),
            )

    def flush(self, timeout: float, callback: Any = None) -> None:
        traces.record("sentry_flush")
        if is_open("stuck-exporter"):
            threading.Event().wait()


class TraceHandler(logging.StreamHandler):  # type: ignore[type-arg]
    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        fields = {name: getattr(record, name, None) for name in ("action", "group", "message_name")}
        traces.record("log", text=self.format(record), **fields)
        if fields["action"] == "handler_overdue" and is_open("slow-log"):
            wait_until(lambda: is_open("log"), "the gate")


sentry_sdk.init(
    dsn="",
    transport=TraceTransport(),
    release="1.0",
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
logging.getLogger("groupqueue").addHandler(TraceHandler())
