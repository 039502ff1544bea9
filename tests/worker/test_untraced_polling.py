"""Tests that a worker's own polling creates no spans, while the project's code still does."""

from __future__ import annotations

from importlib.util import find_spec

import pytest
from django.db import connection

from groupqueue.outbox import queries
from groupqueue.outbox.senders import commit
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
DDTRACE = """
    import ddtrace
    from ddtrace.trace import tracer

    class Recorder:
        def process_trace(self, spans):
            for span in spans:
                traces.record("span", name=span.resource)

    tracer.configure(trace_processors=[Recorder()])
    ddtrace.patch(redis=True, sqlite3=True)
"""
SETUPS = [
    pytest.param(SENTRY, id="sentry"),
    pytest.param(OPENTELEMETRY, id="opentelemetry"),
    # It isn't a test dependency, because it is large and its pytest plugin loads in every run.
    pytest.param(
        DDTRACE,
        id="ddtrace",
        marks=pytest.mark.skipif(not find_spec("ddtrace"), reason="ddtrace is not installed"),
    ),
]


@pytest.mark.long
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.extended
def test_only_handlers_and_receivers_create_spans(
    harness: WorkerHarness, monkeypatch: pytest.MonkeyPatch, setup: str
) -> None:
    monkeypatch.setenv("DD_TRACE_AGENT_URL", f"unix://{harness.directory}/agent")
    monkeypatch.setenv("DD_DOGSTATSD_URL", f"unix://{harness.directory}/statsd")
    for feature in ("CRASHTRACKING", "INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION"):
        monkeypatch.setenv(f"DD_{feature}_ENABLED", "false")
    monkeypatch.setattr(queries, "_database_names", {})
    monkeypatch.setattr(commit, "MAX_PAGES", 0)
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
    harness.stop_workers()
    names = [span.name for span in harness.traces.all("span")]
    assert not [name for name in names if "groupqueue_" in name or name.startswith("BLPOP")]
