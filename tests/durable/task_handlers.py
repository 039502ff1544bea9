"""Keep the handlers that run tasks registered in the tests of durable queues."""

from __future__ import annotations

import pytest

from groupqueue import registry
from tests.durable.conftest import Configure

HANDLERS = registry._handlers


@pytest.fixture(autouse=True)
def _task_handlers(configure: Configure, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bring back the handlers that run tasks, which `configure` removes."""
    monkeypatch.setattr(registry, "_handlers", HANDLERS)
