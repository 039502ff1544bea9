"""App configuration for the outbox and inbox."""

from __future__ import annotations

from django.apps import AppConfig
from django.db.models.signals import post_migrate, pre_save
from django.utils.translation import gettext_lazy as _


class OutboxConfig(AppConfig):
    """Provides the tables used by the OUTBOX setting and by handlers with `once`."""

    name = "groupqueue.outbox"
    label = "groupqueue_outbox"
    verbose_name = _("Group queues: outbox")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Connect the signal receivers."""
        from groupqueue.outbox import data_commands  # noqa: PLC0415 - imports models

        post_migrate.connect(data_commands.name_flushed_database, sender=self)
        for model in data_commands.UNIQUE_FIELDS:
            pre_save.connect(data_commands.replace_row, sender=model)
