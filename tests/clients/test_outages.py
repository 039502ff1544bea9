"""Tests that an outage behind a client uses no attempts, and that other errors do."""

from __future__ import annotations

import gc
import os
import warnings
from collections.abc import Iterator

import pytest

from groupqueue.tasks import task
from groupqueue.testing import run_until_empty
from support.servers import DEADLINE_SECONDS
from tests.clients.services import serve
from tests.worker.execution.fake_queue import configure

# The clients' deprecations and leaks aren't under test.
with warnings.catch_warnings(action="ignore"):
    from tests.clients import calls
pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.filterwarnings("ignore")]

ENVIRONMENT = {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "NO_GCE_CHECK": "true",
    "OTEL_SDK_DISABLED": "true",
    "no_proxy": "*",
}


@task(group="order-17")
def request(name: str, port: int, seconds: float) -> None:
    getattr(calls, name)(port, seconds)


@task(group="order-17")
def request_with_fallback(name: str, port: int, fallback_port: int) -> None:
    try:
        getattr(calls, name)(port, DEADLINE_SECONDS)
    except Exception:
        getattr(calls, name)(fallback_port, DEADLINE_SECONDS)


@pytest.fixture(autouse=True)
def environment(settings, monkeypatch) -> Iterator[None]:
    """Allow a single attempt, and keep the clients away from proxies and metadata services."""
    configure(settings, MAX_ATTEMPTS=1, TRANSIENT_RETRY_FOR=3600, BACKOFF=(600, 600))
    settings.TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    yield
    gc.collect()  # While warnings are ignored.


def assert_outcome(expected: str) -> None:
    [failure] = run_until_empty(raise_errors=False).failures
    if failure.outcome != expected:
        raise AssertionError(f"the outcome is {failure.outcome!r}") from failure.error


@pytest.mark.parametrize("fault", ["refusal", "timeout", "close", "reset"])
@pytest.mark.parametrize("name", [call.__name__ for call in calls.CALLS])
def test_outage_is_retried(name, fault):
    with serve(fault) as port:
        request.enqueue(name, port, 0.2 if fault == "timeout" else DEADLINE_SECONDS)
        assert_outcome("retry")


@pytest.mark.parametrize("name", [call.__name__ for call in calls.HTTP_CALLS])
def test_error_response_uses_an_attempt(name):
    with serve("error response") as port:
        request.enqueue(name, port, DEADLINE_SECONDS)
        assert_outcome("dead")


@pytest.mark.parametrize("name", [call.__name__ for call in calls.HTTP_CALLS])
def test_error_while_the_project_handles_an_outage_uses_an_attempt(name):
    with serve("refusal") as port, serve("error response") as fallback_port:
        request_with_fallback.enqueue(name, port, fallback_port)
        assert_outcome("dead")


@pytest.mark.parametrize("fault", ["cut body", "cut chunk"])
@pytest.mark.parametrize("name", ["call_aiohttp", "call_httpx", "call_requests"])
def test_response_that_is_cut_off_is_retried(name, fault):
    with serve(fault) as port:
        request.enqueue(name, port, DEADLINE_SECONDS)
        assert_outcome("retry")
