"""Django settings for the interrupted worker and its fault injector."""

from __future__ import annotations

from proof.commits.state import CONFIG

SECRET_KEY = "insecure-test-key"  # noqa: S105
USE_TZ = True
INSTALLED_APPS = ["groupqueue", "proof.commits.interruptions"]
DATABASES = {"default": CONFIG.database}
GROUPQUEUE = {"default": {"CONNECTION": CONFIG.url, "BACKOFF": (0.05, 0.3)}}
