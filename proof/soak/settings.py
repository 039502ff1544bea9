"""Django settings for the processes of the soak test."""

from __future__ import annotations

from proof.soak.config import get_run_config

CONFIG = get_run_config()
SECRET_KEY = "insecure-test-key"  # noqa: S105
DEBUG = False
USE_TZ = True
INSTALLED_APPS = ["groupqueue", "proof.soak"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}

# Short enough for leases to expire during a run, but long enough for a busy two-core machine.
VISIBILITY_SECONDS = 2.0
HANDLER_TIMEOUT_SECONDS = 6.0
MAX_ATTEMPTS = MAX_CRASHES = 3
GROUPQUEUE = {
    CONFIG.queue if CONFIG else "soak": {
        "CONNECTION": CONFIG.url if CONFIG else "redis://127.0.0.1:6379/0",
        "VISIBILITY_TIMEOUT": VISIBILITY_SECONDS,
        "HANDLER_TIMEOUT": HANDLER_TIMEOUT_SECONDS,
        "BACKOFF": (0.05, 0.3),
        "MAX_ATTEMPTS": MAX_ATTEMPTS,
        "TRANSIENT_RETRY_FOR": 3600,  # Otherwise, MAX_ATTEMPTS also applies to transient errors.
        "MAX_CRASHES": MAX_CRASHES,
        "MAX_GROUP_DEPTH": 100,
        "DEDUP_WINDOW": 10,
        "SHARDS": CONFIG.shards if CONFIG else 1,
        "CONFIRM": int(bool(CONFIG and CONFIG.with_replica)),
    }
}
