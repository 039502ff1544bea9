"""The site's views."""

import atexit
import os
import signal
import threading
from types import SimpleNamespace
from typing import Any

from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from groupqueue import monitoring
from groupqueue.outbox.senders.commit import CommitSender
from tests.web_servers.site.tasks import record

_may_send = threading.Event()
_is_holding = threading.Event()


def enqueue(request: HttpRequest, group: str) -> JsonResponse:
    """Enqueue the group's next number. The counter's lock defines the order."""
    if hasattr(connection, "set_schema"):
        connection.set_schema(f"tenant_{group}")
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("UPDATE counters SET n = n + 1 WHERE name = %s", [group])
        cursor.execute("SELECT n FROM counters WHERE name = %s", [group])
        result = record.enqueue(group, cursor.fetchone()[0])
    if "read" in request.GET:
        assert record.get_result(result.id).status != "FAILED"
    has_thread = any(thread.name == "groupqueue-sender" for thread in threading.enumerate())
    return JsonResponse({"pid": os.getpid(), "has_thread": has_thread})


def hold(request: HttpRequest, until: str) -> JsonResponse:
    """Enqueue a task, and block the sender thread once it has listed the row."""
    publish = CommitSender._publish

    def wait_and_publish(*arguments: Any) -> Any:
        _is_holding.set()
        _may_send.wait()
        return publish(*arguments)

    CommitSender._publish = wait_and_publish
    response = enqueue(request, "a")
    _is_holding.wait()
    if until == "exit":
        atexit.register(_may_send.set)  # This runs before groupqueue's hook.
    elif until == "resumed":
        signal.signal(signal.SIGCONT, lambda *_: _may_send.set())
    return response


def monitor(request: HttpRequest) -> JsonResponse:
    """Call the monitoring views, which query the database in threads of their own."""
    request.user = SimpleNamespace(has_perm=lambda _: True)
    assert monitoring.metrics(request).status_code == 200
    return monitoring.stats(request)


urlpatterns = [
    path("enqueue/<group>", enqueue),
    path("hold/<until>", hold),
    path("monitor", monitor),
]
