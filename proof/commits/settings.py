"""Django settings for every process of a run."""

from __future__ import annotations

from importlib.util import find_spec

from groupqueue.conf import KEYS
from proof.commits.state import CONFIG

INBOX_RETENTION_SECONDS = 10
# The harness also runs against releases that lack these settings.
PRUNES_INBOX = "INBOX_RETENTION" in KEYS
SENDS_IN_BACKGROUND = "BACKGROUND_SEND" in KEYS

SECRET_KEY = "insecure-test-key"  # noqa: S105
USE_TZ = True
TIME_ZONE = "UTC"
INSTALLED_APPS = ["groupqueue", "groupqueue.outbox", "proof.commits"]
if not find_spec("django.tasks"):
    INSTALLED_APPS.append("django_tasks")
DATABASES = {"default": CONFIG.database}
TASKS = {
    "default": {
        "BACKEND": "groupqueue.tasks.GroupQueueBackend",
        "OPTIONS": {"RESULT_RETENTION": 60},
    }
}
GROUPQUEUE = {
    "default": {
        "CONNECTION": CONFIG.url,
        "SHARDS": CONFIG.shards,
        "OUTBOX": True,
        **({} if CONFIG.has_losses else {"CONFIRM": 1}),
        **({"DURABLE": True} if CONFIG.is_durable else {}),
        **({"BACKGROUND_SEND": True} if SENDS_IN_BACKGROUND else {}),
        "VISIBILITY_TIMEOUT": 2,
        "BACKOFF": (0.05, 0.3),
        "DEDUP_WINDOW": 900,
        # Injected errors must not exhaust a message's attempts. MAX_CRASHES keeps its default.
        "MAX_ATTEMPTS": 10_000,
        "ON_EXHAUSTED": "dead_letter",
        "MIDDLEWARE": [
            "proof.commits.middleware.CallRecorder",
            "proof.commits.middleware.EffectWriter",
        ],
        **({"INBOX_RETENTION": INBOX_RETENTION_SECONDS} if PRUNES_INBOX else {}),
    }
}
