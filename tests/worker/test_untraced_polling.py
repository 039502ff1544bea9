"""Tests that a worker's own polling creates no spans, while the project's code still does."""

from __future__ import annotations

import pytest
from django.db import connection

from groupqueue.outbox import queries, sender
from groupqueue.publishing import publish
from tests.worker.harness import WorkerHarness

APP = """
from django.db import connection
from django.dispatch import receiver

from groupqueue import handler, signals
from tests.worker.project.handlers import traces


def query(name):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT '{name}'")


@handler("traced")
def traced(delivery):
    query("handler")


@receiver(signals.message_published)
def published(**kwargs):
    query("receiver")


@receiver(signals.worker_started)
def start_tracing(**kwargs):
"""
SENTRY = """
    import sentry_sdk

    def record(span, hint):
        traces.record("span", name=span["name"])
        return span

    class Transport(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            pass

    sentry_sdk.init(
        dsn="",
        transport=Transport,
        traces_sampler=lambda context: 1.0,
        before_send_span=record,
        **({"trace_lifecycle": "stream"} if sentry_sdk.VERSION.startswith("2.") else {}),
    )
"""
# OpenTelemetry's instrumentation packages make this check before they start a span.
OPENTELEMETRY = """
    from django.db.backends.utils import CursorWrapper
    from opentelemetry import context

    def instrument(cls, name):
        def wrapper(self, command, *args, call=getattr(cls, name), **kwargs):
            if not context.get_value(context._SUPPRESS_INSTRUMENTATION_KEY):
                traces.record("span", name=command)
            return call(self, command, *args, **kwargs)

        setattr(cls, name, wrapper)

    instrument(CursorWrapper, "execute")
"""


@pytest.mark.long
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("setup", [SENTRY, OPENTELEMETRY], ids=["sentry", "opentelemetry"])
def test_only_handlers_and_receivers_create_spans(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch, setup: str
) -> None:
    monkeypatch.setattr(queries, "_database_names", {})
    monkeypatch.setattr(sender, "MAX_PAGES_AFTER_COMMIT", 0)
    harness.configure(OUTBOX=True, DURABLE=True, RELAY_INTERVAL=0.1)
    harness.add_app("tracing", APP + setup)
    harness.config.apps.append("groupqueue.outbox")
    shared = {key: str(connection.settings_dict[key]) for key in ("ENGINE", "NAME")}
    harness.config.databases = {"default": shared}
    harness.start_worker()
    harness.wait_until_idle()

    publish("traced", {}, group="g", queue=harness.queue)

    harness.traces.wait_for("span", name="SELECT 'handler'")
    harness.traces.wait_for("span", name="SELECT 'receiver'")
    assert not [span.name for span in harness.traces.all("span") if "groupqueue_" in span.name]
