"""Tests for reporting timeouts to Sentry."""

from __future__ import annotations

import logging
import pickle
import subprocess
import sys
import traceback
from typing import Any

import pytest
import sentry_sdk

from groupqueue import CallEnded, HandlerTimeout, integrations
from tests.integrations.conftest import MemoryTransport
from tests.markdown import ROOT

FIELDS = {"message_id": "1", "topic": "task", "name": "shop.charge", "group": "g", "queue": "q"}
WITHOUT_SOURCE = (
    {"include_source_context": False}
    if sentry_sdk.VERSION.startswith("2.")
    else {"data_collection": {"frame_context_lines": 0}}
)


def hang() -> traceback.StackSummary:
    return traceback.extract_stack(limit=2)


def test_event_has_the_stack_where_the_handler_hung(sentry: MemoryTransport) -> None:
    sentry_sdk.add_breadcrumb(message="unrelated")

    integrations.report_timeout(HandlerTimeout("after 5 seconds"), hang(), FIELDS)

    [event] = sentry.events
    [error] = event["exception"]["values"]
    outer, inner = error["stacktrace"]["frames"]
    assert (error["type"], error["value"]) == ("HandlerTimeout", "after 5 seconds")
    assert outer["function"] == "test_event_has_the_stack_where_the_handler_hung"
    assert (inner["function"], inner["module"], inner["abs_path"]) == ("hang", __name__, __file__)
    assert "extract_stack" in inner["context_line"]
    assert (event["level"], event["transaction"]) == ("error", "shop.charge")
    assert event["contexts"]["groupqueue"] == FIELDS
    assert event["tags"] == {f"groupqueue.{name}": value for name, value in FIELDS.items()}
    assert not event["breadcrumbs"]["values"]


@pytest.mark.parametrize("frames", [[], [traceback.FrameSummary("<string>", None, "run")]])
def test_event_is_sent_without_a_stack_or_source(
    sentry: MemoryTransport, frames: list[traceback.FrameSummary]
) -> None:
    integrations.report_timeout(HandlerTimeout(), frames, FIELDS)
    sentry_sdk.capture_message("later")

    timeout, later = sentry.events
    assert timeout["exception"]["values"][0]["type"] == "HandlerTimeout"
    assert not later.get("tags")


@pytest.mark.parametrize("sentry_options", [WITHOUT_SOURCE])
def test_source_is_omitted_if_the_sdk_omits_it(sentry: MemoryTransport) -> None:
    integrations.report_timeout(HandlerTimeout(), hang(), FIELDS)

    frames = sentry.events[0]["exception"]["values"][0]["stacktrace"]["frames"]
    assert not any("context_line" in frame for frame in frames)


def test_event_is_not_a_duplicate_of_its_log_record(sentry: MemoryTransport) -> None:
    error, log = HandlerTimeout(), logging.getLogger("groupqueue.worker")

    log.error("Timed out", exc_info=error, extra={"action": "handler_overdue"})
    integrations.report_timeout(error, hang(), FIELDS)

    assert [event["contexts"]["groupqueue"] for event in sentry.events] == [FIELDS]


@pytest.mark.parametrize("logger", ["django.tasks", "django_tasks"])
def test_stack_is_sent_if_django_logs_the_failed_task_first(
    sentry: MemoryTransport, logger: str
) -> None:
    integrations.get_automatic_middleware()  # A worker loads it before it calls the task.
    error = HandlerTimeout()

    logging.getLogger(logger).error("Task failed", exc_info=error)
    integrations.report_timeout(error, hang(), FIELDS)
    logging.getLogger(logger).error("Task failed", exc_info=ValueError())

    assert [event["contexts"].get("groupqueue") for event in sentry.events] == [FIELDS, None]


def test_reporting_never_raises(
    sentry: MemoryTransport, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sentry_sdk, "capture_event", None)

    with caplog.at_level(logging.WARNING, "groupqueue"):
        integrations.report_timeout(HandlerTimeout(), hang(), FIELDS)

    assert [vars(record)["action"] for record in caplog.records] == ["integration_failed"]


SUPERVISOR = """
import logging, sys
from groupqueue import HandlerTimeout, integrations

integrations.report_timeout(HandlerTimeout(), [], {})
integrations.flush(1)
assert not {"sentry_sdk", "opentelemetry"} & sys.modules.keys()

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from tests.integrations.conftest import MemoryTransport

sentry_sdk.init(
    dsn="",
    transport=(sentry := MemoryTransport()),
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
error, log = HandlerTimeout(), logging.getLogger("groupqueue.worker")
log.error("Timed out", exc_info=error, extra={"action": "handler_overdue"})
integrations.report_timeout(error, [], {})
assert ["logentry" not in event for event in sentry.events] == [True], sentry.events
"""


@pytest.mark.long
def test_log_event_is_dropped_in_a_process_that_has_not_run_a_handler() -> None:
    subprocess.run([sys.executable, "-c", SUPERVISOR], cwd=ROOT, check=True)


@pytest.mark.parametrize("error", [HandlerTimeout(), HandlerTimeout("after 5 s"), CallEnded()])
def test_exceptions_have_one_line_messages_and_can_be_pickled(error: Any) -> None:
    copy = pickle.loads(pickle.dumps(error))

    assert (type(copy), str(copy)) == (type(error), str(error))
    assert len(str(error).splitlines()) == 1
    assert isinstance(error, TimeoutError) is isinstance(error, HandlerTimeout)
