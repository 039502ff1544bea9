"""Pass configuration from a test to its worker processes.

The configuration is a JSON file whose path is set in an environment variable.
"""

from __future__ import annotations

import importlib
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

CONFIG_ENV_VAR = "GROUPQUEUE_TEST_PLAN"


@dataclass(kw_only=True)
class ProcessConfig:
    """The settings of the worker under test."""

    directory: str
    """The directory for trace and gate files."""
    queues: dict[str, dict[str, Any]] = field(default_factory=dict)
    databases: dict[str, dict[str, Any]] = field(default_factory=dict)
    apps: list[str] = field(default_factory=list)
    """Additional apps to install."""
    constants: dict[str, Any] = field(default_factory=dict)
    """Overrides for module constants by dotted path, typically to shorten timeouts."""
    child_failure: str = ""
    """A startup failure to simulate in child processes. See tests/worker/settings.py."""

    def write(self) -> Path:
        """Write the configuration file and return its path."""
        path = Path(self.directory) / "config.json"
        path.write_text(json.dumps(asdict(self)))
        return path

    def apply_constants(self) -> None:
        """Apply the overrides for module constants in this process."""
        for path, value in self.constants.items():
            module, _, name = path.rpartition(".")
            if not hasattr(importlib.import_module(module), name):
                raise AttributeError(f"{path} does not exist")
            setattr(importlib.import_module(module), name, value)


def load_config() -> ProcessConfig:
    """Return the configuration that this process was started with."""
    return ProcessConfig(**json.loads(Path(os.environ[CONFIG_ENV_VAR]).read_text()))
