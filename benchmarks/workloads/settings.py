"""Django settings for the workload assigned to this process."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from benchmarks.peers.base_program import job
from benchmarks.workloads.project import get_database, get_workload

_workload = get_workload()
_queue: dict[str, Any] = {"CONNECTION": job().url}

SECRET_KEY = "insecure-benchmark-key"  # noqa: S105
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["groupqueue", "benchmarks.workloads"]
DATABASES: dict[str, Any] = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
}
GROUPQUEUE = {"default": _queue}

if _workload.uses_database:
    INSTALLED_APPS += ["groupqueue.outbox"]
    DATABASES["default"] = get_database() | {
        "CONN_MAX_AGE": None if _workload.has_persistent_connections else 0
    }

if _workload.topic == "task":
    INSTALLED_APPS += [] if find_spec("django.tasks") else ["django_tasks"]
    TASKS = {
        "default": {
            "BACKEND": "groupqueue.tasks.GroupQueueBackend",
            "OPTIONS": {} if _workload.stores_results else {"RESULT_RETENTION": 0},
        }
    }

if _workload.has_history:
    _queue["HISTORY"] = {"count": 100_000, "age": 86_400}

if _workload.is_counted:
    _queue["VISIBILITY_TIMEOUT"] = 3600  # No lease may expire, however slow the machine is.

if _workload.tracing:
    from benchmarks.workloads import tracing

    _queue["MIDDLEWARE"] = tracing.enable(_workload.tracing)
