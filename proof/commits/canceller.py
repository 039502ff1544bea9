"""Entry point of a process that cancels messages: `python -m proof.commits.canceller NAME`."""

from __future__ import annotations

import sys

import django

from proof.commits.state import record_crash, seeded_random
from proof.soak.config import StopSignal

if __name__ == "__main__":
    stop_signal = StopSignal()
    django.setup()
    from proof.commits.cancels import Canceller

    with record_crash():
        Canceller(seeded_random(sys.argv[1])).run(stop_signal)
