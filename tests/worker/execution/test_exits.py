"""Tests for `sys.exit(0)` in a real worker. tests/tasks/test_exits.py covers the other cases."""

from tests.worker.databases import SQLite
from tests.worker.harness import WorkerHarness

HANDLERS = """
import sys

from django.db import transaction

from groupqueue import handler
from tests.worker.project.handlers import traces

@handler("exiting", backoff=(0.01, 0.01))
def exiting(delivery):
    traces.record("ended", delivery)
    with transaction.atomic():
        if delivery.deliveries == 1:
            sys.exit(0)
    sys.exit(0)
"""


def test_exit_is_retried_only_after_a_rollback(harness: WorkerHarness, tmp_path) -> None:
    harness.config.databases = {"default": SQLite(tmp_path).settings()}
    harness.add_app("exiting", HANDLERS)
    harness.publish("exiting")
    harness.start_worker()

    harness.wait_until_drained()

    assert [trace.deliveries for trace in harness.traces.all("ended")] == [1, 2]
