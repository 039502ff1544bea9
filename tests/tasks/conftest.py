"""Skip these tests if the Tasks framework isn't installed."""

from __future__ import annotations

from tests import settings

collect_ignore_glob = [] if hasattr(settings, "TASKS") else ["test_*"]
