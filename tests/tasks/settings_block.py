"""Apply the manual's settings block to a test."""

from __future__ import annotations

from typing import Any

import pytest
import redis

from groupqueue import handlers, registry
from groupqueue.tasks import enqueue_warnings
from tests.docs.project import SETTINGS_BLOCK


@pytest.fixture(autouse=True)
def _block(default_client: redis.Redis, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_URL", settings.GROUPQUEUE["default"]["CONNECTION"])
    monkeypatch.setattr(registry, "_handlers", dict(handlers.registered()))
    names = SETTINGS_BLOCK.run(
        INSTALLED_APPS=[], BASE_DIR="/nonexistent", DATABASES={"default": {}}
    )
    settings.GROUPQUEUE = dict.fromkeys(("default", "slow", "mail"), names["GROUPQUEUE"]["default"])
    settings.TASKS = names["TASKS"]
    enqueue_warnings._log_commit_hook.cache_clear()
