"""Django settings for the demo. The SQLite database and embedded server share one directory."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

BASE_DIR = Path(__file__).resolve().parent.parent

# Both demo commands reset their data, so each has its own directory. Other commands use
# demo_admin's directory. DEMO_DIRECTORY overrides both.
IS_REPLAY = "demo_flights" in sys.argv[1:2] or os.environ.get("DEMO_REPLAY") == "1"
_NAME = "flights" if IS_REPLAY else "site"
DIRECTORY = Path(os.environ.get("DEMO_DIRECTORY") or BASE_DIR / ".groupqueue" / _NAME).resolve()
DIRECTORY.mkdir(mode=0o700, parents=True, exist_ok=True)

SECRET_KEY = "insecure-key-for-the-local-demo-only"  # noqa: S105
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "demo.urls"
LOGIN_REDIRECT_URL = "/"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
TIME_ZONE = "UTC"

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "groupqueue",
    "demo.flights",
]

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        },
    },
]

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DIRECTORY / "demo.sqlite3",
        # Keep connections open, because closing the last one triggers a WAL checkpoint.
        "CONN_MAX_AGE": None,
        "OPTIONS": {
            # Several processes write concurrently. WAL keeps readers from blocking them, and
            # IMMEDIATE makes a writer wait for the lock instead of failing mid-transaction.
            "init_command": "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL",
            "transaction_mode": "IMMEDIATE",
            "timeout": 30,
        },
    },
}

_CONNECTION = f"embedded://{DIRECTORY / 'server'}"
GROUPQUEUE: dict[str, dict[str, Any]] = {"default": {"CONNECTION": _CONNECTION}}

# The admin demo enables more features, so that every page has something to show.
if not IS_REPLAY:
    INSTALLED_APPS += ["groupqueue.outbox"]
    GROUPQUEUE["default"] |= {"HISTORY": {"count": 100_000}, "MAX_GROUP_DEPTH": 500, "OUTBOX": True}
    GROUPQUEUE["mail"] = {"CONNECTION": _CONNECTION, "RATE": "2/s"}

# Django 5.2 has no Tasks framework unless the django-tasks extra is installed.
if not IS_REPLAY and (find_spec("django.tasks") or find_spec("django_tasks")):
    INSTALLED_APPS += ["demo.airport", "demo.shop"]
    TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}}
