"""Django settings for the test suite.

The server URL and the database directory are chosen at import time and passed to subprocesses
through the environment. `conftest.py` creates and removes both.
"""

from __future__ import annotations

import os
import tempfile
import uuid
from importlib.util import find_spec
from pathlib import Path

from support.servers import EXTERNAL_URL, free_port
from tests import network_guard

# Each pytest-xdist worker has its own server and directory.
PART = os.environ.get("PYTEST_XDIST_WORKER", "").upper()
if f"GROUPQUEUE_TEST_URL{PART}" not in os.environ:
    os.environ[f"GROUPQUEUE_TEST_URL{PART}"] = EXTERNAL_URL or f"redis://127.0.0.1:{free_port()}/0"
SERVER_URL = os.environ[f"GROUPQUEUE_TEST_URL{PART}"]
DIRECTORY = Path(
    os.environ.setdefault(
        f"GROUPQUEUE_TEST_DIRECTORY{PART}",
        str(Path(tempfile.gettempdir()) / f"groupqueue-tests-{uuid.uuid4().hex[:12]}"),
    )
)

os.environ[network_guard.RECORD_ENV_VAR] = str(DIRECTORY / "refusals")
network_guard.install()

# Disable key isolation: the servers are private, and tests rely on exact key names.
os.environ["GROUPQUEUE_TEST_RUN"] = ""

SECRET_KEY = "insecure-test-key"
DEBUG = False
ALLOWED_HOSTS = ["testserver", "127.0.0.1"]
USE_TZ = True
TIME_ZONE = "UTC"
ROOT_URLCONF = "tests.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]

INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "django.contrib.admin",
    "groupqueue",
    "groupqueue.outbox",
]

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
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

# Tests and their subprocesses share one file, so that they see each other's commits.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DIRECTORY / "tests.sqlite3",
        "OPTIONS": {
            "timeout": 20,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA synchronous = OFF",
        },
        "TEST": {"NAME": DIRECTORY / "tests.sqlite3"},
    },
}

GROUPQUEUE = {"default": {"CONNECTION": SERVER_URL}}

# The Tasks framework requires Django 6.0+ or the django-tasks backport.
if find_spec("django.tasks") or find_spec("django_tasks"):
    TASKS = {"default": {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "QUEUES": []}}
