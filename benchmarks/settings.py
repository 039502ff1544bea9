"""Django settings for the benchmarks and their workers.

Each run starts its own server, whose URL is in the environment.
"""

from __future__ import annotations

import os
from importlib.util import find_spec

SECRET_KEY = "insecure-benchmark-key"  # noqa: S105
DEBUG = False
USE_TZ = True
INSTALLED_APPS = ["groupqueue", "benchmarks"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
GROUPQUEUE = {
    "default": {
        "CONNECTION": os.environ.get("GROUPQUEUE_BENCHMARK_URL", "redis://127.0.0.1/0"),
        "SHARDS": int(os.environ.get("GROUPQUEUE_BENCHMARK_SHARDS", "1")),
    },
}

if os.environ.get("GROUPQUEUE_BENCHMARK_TASKS"):
    INSTALLED_APPS += [] if find_spec("django.tasks") else ["django_tasks"]
    TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend"}}
