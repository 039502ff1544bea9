"""Configuration and shutdown handling for the processes of a fault-injection run.

The configuration is a JSON file whose path is passed in an environment variable.
"""

from __future__ import annotations

import json
import os
import signal
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

CONFIG_ENV_VAR = "GROUPQUEUE_PROOF_PLAN"
_STOP_SIGNALS = {signal.SIGTERM}


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """The configuration shared by all processes of a run."""

    folder: str
    """Directory for the run's logs and data."""
    queue: str
    seed: int
    url: str = ""
    rate: float = 0.0
    """Messages per second for each publisher."""
    settings: str = "proof.soak.settings"
    """The Django settings module."""
    database: dict[str, Any] = field(default_factory=dict)
    """The default entry of the DATABASES setting, if the run uses a database."""
    with_replica: bool = False
    """Whether publishers wait for a replica to confirm each write."""
    shards: int = 1
    sentinel_port: int = 0
    is_steady: bool = False
    """Whether to keep every client busy: handlers never halt a group or crash, and each publisher
    uses only the sync or only the async transport."""
    has_losses: bool = False
    """Whether Redis loses data that it has acknowledged. Publishers don't wait for replicas."""
    is_durable: bool = False

    @property
    def path(self) -> Path:
        """The path of the configuration file."""
        return Path(self.folder) / "plan.json"

    @property
    def records(self) -> Path:
        """The directory of the event logs."""
        return Path(self.folder) / "records"

    @property
    def attempts(self) -> Path:
        """The directory of the files that count each message's injected faults."""
        return Path(self.folder) / "attempts"

    def write(self) -> None:
        """Write the configuration file and create the run's directories."""
        for folder in (self.records, self.attempts):
            folder.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(asdict(self), indent=2))


def get_run_config() -> RunConfig | None:
    """Return the configuration that this process was started with, if any."""
    path = os.environ.get(CONFIG_ENV_VAR)
    return RunConfig(**json.loads(Path(path).read_text())) if path else None


class StopSignal:
    """Blocks SIGTERM and receives it synchronously in `wait()`.

    A signal handler that sets an Event could deadlock if it interrupts a thread that is about to
    wait for that Event.
    """

    def __init__(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        self._is_received = False

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for SIGTERM and return whether it has been received."""
        if not self._is_received:
            self._is_received = signal.sigtimedwait(_STOP_SIGNALS, max(0.0, seconds)) is not None
        return self._is_received
