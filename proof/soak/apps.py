"""App configuration that enables script tracing in every process of the soak test."""

from __future__ import annotations

import faulthandler
import signal

from django.apps import AppConfig

from proof import script_tracing


class SoakConfig(AppConfig):
    name = "proof.soak"

    def ready(self) -> None:
        script_tracing.install()
        # The harness sends SIGUSR1 to get a stack dump from a hung process.
        faulthandler.register(signal.SIGUSR1)
