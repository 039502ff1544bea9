"""Enable Sentry or OpenTelemetry, discarding their output inside the process."""

from __future__ import annotations

from collections.abc import Sequence

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.envelope import Envelope
from sentry_sdk.transport import Transport


def enable(name: str) -> list[str]:
    """Initialise an SDK, and return the middleware that it needs."""
    if name == "opentelemetry":
        provider = TracerProvider()
        provider.add_span_processor(BatchSpanProcessor(_DiscardingExporter()))
        trace.set_tracer_provider(provider)
        return ["groupqueue.integrations.opentelemetry.OpenTelemetryMiddleware"]
    sentry_sdk.init(
        transport=_DiscardingTransport(),
        traces_sample_rate=1.0 if name == "sentry_traces" else None,
        spotlight=False,
    )
    return []


class _DiscardingTransport(Transport):
    def capture_envelope(self, envelope: Envelope) -> None:
        pass


class _DiscardingExporter(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:  # noqa: ARG002
        return SpanExportResult.SUCCESS
