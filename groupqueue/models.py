"""An unmanaged model that provides the admin sidebar entry and the permissions."""

from __future__ import annotations

from typing import ClassVar

from django.db import models
from django.utils.translation import gettext_lazy as _


class NoRowsManager(models.Manager["GroupQueue"]):
    """Return empty querysets without querying, because the model has no table."""

    def get_queryset(self) -> models.QuerySet[GroupQueue]:
        return super().get_queryset().none()


class GroupQueue(models.Model):
    """A queue. Its data is in Redis; the database has no table for it."""

    name = models.CharField(_("name"), max_length=64, primary_key=True)

    # Commands such as dumpdata read every model, even an unmanaged one.
    objects: ClassVar[NoRowsManager] = NoRowsManager()

    class Meta:
        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)
        permissions = (
            ("manage_groupqueue", _("Can manage queues (does not include access to payloads)")),
            ("see_payloads", _("Can view message payloads and headers")),
            ("edit_payloads", _("Can edit the payloads of halted messages")),
            ("act_on_groups", _("Can manage individual groups")),
            ("act_in_bulk", _("Can run bulk actions, stop queues and delete messages")),
        )
        verbose_name = _("group queue")
        verbose_name_plural = _("group queues")

    def __str__(self) -> str:
        return self.name
