"""What does groupqueue load when Django starts? Its checks, and the handlers of all apps."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class GroupQueueConfig(AppConfig):
    """The app `groupqueue`."""

    name = "groupqueue"
    label = "groupqueue"
    verbose_name = _("Group queues")

    def ready(self) -> None:
        # Importing publishing gives the handlers their `publish`.
        from groupqueue import (  # noqa: PLC0415
            checks,  # noqa: F401
            conf,
            handlers,
            publishing,  # noqa: F401
            runner_hooks,
        )

        runner_hooks.attend()
        if conf.task_backends():
            from groupqueue.tasks import running  # noqa: F401, PLC0415 - its handlers

        handlers.autodiscover()
