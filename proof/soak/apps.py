"""Which app do the workers of a soak run? One whose scripts are stamped, in every process."""

from __future__ import annotations

import faulthandler
import signal

from django.apps import AppConfig

from proof import script_tracing


class SoakConfig(AppConfig):
    """The app with the handlers of a soak."""

    name = "proof.soak"

    def ready(self) -> None:
        """Let scripts write down what they do."""
        script_tracing.install()
        # A process that does not end is asked what it is doing.
        faulthandler.register(signal.SIGUSR1)
