"""Skip tests on the systems that lack what they need."""

from __future__ import annotations

import os
import sys

import pytest

IS_LINUX = sys.platform == "linux" and os.path.exists("/proc/self")
"""False without /proc too, so that hiding it imitates macOS."""


def requires_linux(feature: str) -> pytest.MarkDecorator:
    """Skip a test on other systems. `feature` completes "requires Linux for ..."."""
    return pytest.mark.skipif(not IS_LINUX, reason=f"requires Linux for {feature}")
