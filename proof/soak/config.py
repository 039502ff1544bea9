"""What does a soak tell the processes that it starts, and how do they learn that they are to end?

A plan is a JSON file whose path is handed down in the environment.
"""

from __future__ import annotations

import json
import os
import signal
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

VARIABLE = "GROUPQUEUE_PROOF_PLAN"
_ORDER = {signal.SIGTERM}


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What all processes of a soak have to know."""

    folder: str
    """Holds the records, and how often each message was treated badly."""
    queue: str
    seed: int
    url: str = ""
    rate: float = 0.0
    """Messages a second that each publisher sends."""
    settings: str = "proof.soak.settings"
    """The module with Django's settings."""
    database: dict[str, Any] = field(default_factory=dict)
    """What Django's setting DATABASES says of the default one, where there is any."""
    with_replica: bool = False
    """Whether a publish counts as confirmed only once a replica has it."""
    shards: int = 1
    sentinel_port: int = 0
    is_steady: bool = False
    """Whether no handler stops its group or its process, and each publisher keeps to one executor:
    so all of them are at work when a fault comes."""

    @property
    def path(self) -> Path:
        """Where the plan is written."""
        return Path(self.folder) / "plan.json"

    @property
    def records(self) -> Path:
        """Where the records of all processes are."""
        return Path(self.folder) / "records"

    @property
    def attempts(self) -> Path:
        """Where it is noted how often each message was treated badly."""
        return Path(self.folder) / "attempts"

    def write(self) -> None:
        """Write the plan, and make the folders it speaks of."""
        for folder in (self.records, self.attempts):
            folder.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(asdict(self), indent=2))


def current_plan() -> Plan | None:
    """Return the plan that this process was started with, if any."""
    path = os.environ.get(VARIABLE)
    return Plan(**json.loads(Path(path).read_text())) if path else None


class Ending:
    """Takes SIGTERM in from now on, when it is asked, and at no other moment.

    A handler could come in the middle of anything: one that sets an Event waits for ever for
    a thread that was just about to wait for it.
    """

    def __init__(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, _ORDER)
        self._has_come = False

    def wait(self, seconds: float) -> bool:
        """Wait so long, or until told to end; say whether that has been told."""
        if not self._has_come:
            self._has_come = signal.sigtimedwait(_ORDER, max(0.0, seconds)) is not None
        return self._has_come
