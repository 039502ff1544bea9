"""App configuration for the outbox and inbox."""

from __future__ import annotations

from django.apps import AppConfig
from django.utils.translation import gettext_lazy as _


class OutboxConfig(AppConfig):
    """Provides the tables used by the OUTBOX setting and by handlers with `once`."""

    name = "groupqueue.outbox"
    label = "groupqueue_outbox"
    verbose_name = _("Group queues: outbox")
    default_auto_field = "django.db.models.BigAutoField"
