"""Locate Prometheus's promtool."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

PROMTOOL = shutil.which("promtool") or shutil.which("promtool", path=Path(sys.executable).parent)
