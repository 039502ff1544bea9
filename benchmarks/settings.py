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

if os.environ.get("GROUPQUEUE_BENCHMARK_ADMIN"):
    _CONTRIB = ("contenttypes", "auth", "sessions", "messages", "admin")
    INSTALLED_APPS += [*(f"django.contrib.{name}" for name in _CONTRIB), "groupqueue.outbox"]
    ALLOWED_HOSTS = ["127.0.0.1"]
    ROOT_URLCONF = "benchmarks.urls"
    STATIC_URL = "static/"
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    _PROCESSORS = [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
        "django.contrib.messages.context_processors.messages",
    ]
    TEMPLATES = [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": _PROCESSORS},
        }
    ]
    GROUPQUEUE["default"]["HISTORY"] = {"count": 100_000}
    GROUPQUEUE["mail"] = {"CONNECTION": GROUPQUEUE["default"]["CONNECTION"], "OUTBOX": True}
    GROUPQUEUE["mail"]["HISTORY"] = GROUPQUEUE["default"]["HISTORY"]
    TASKS = {
        "default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": list(GROUPQUEUE)}
    }
