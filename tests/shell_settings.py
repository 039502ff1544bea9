"""A pytest plugin that removes another project's settings from the environment.

The Makefile does the same for every target. This covers running pytest directly.
"""

from __future__ import annotations

import os

PREFIXES = (
    "CELERY_",
    "DATABASE_",
    "DJANGO_",
    "GUNICORN_",
    "MARIADB_",
    "MYSQL_",
    "OTEL_",
    "PG",
    "PROMETHEUS_",
    "REDIS",
    "RUN_MAIN",
    "SENTRY_",
    "UVICORN_",
    "UWSGI_",
    "VALKEY",
    "WEB_CONCURRENCY",
    "prometheus_",
)


def pytest_addoption() -> None:
    """Remove the variables. This is the earliest hook, so pytest-django hasn't read them yet."""
    for name in list(os.environ):
        if name.startswith(PREFIXES):
            del os.environ[name]
