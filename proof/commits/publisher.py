"""Entry point of a publisher process: `python -m proof.commits.publisher NAME`."""

from __future__ import annotations

import sys

import django

from proof.commits.state import record_crash, seeded_random
from proof.soak.config import StopSignal

if __name__ == "__main__":
    stop_signal = StopSignal()
    django.setup()
    from proof.commits.workload import Publisher

    # With the outbox enabled, publishing can only raise database errors.
    with record_crash():
        Publisher(seeded_random(sys.argv[1])).run(stop_signal)
