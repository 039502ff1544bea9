"""A read-only admin for the recorded flights."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib import admin

from demo.flights.models import Flight

if TYPE_CHECKING:
    _ModelAdmin = admin.ModelAdmin[Flight]
else:
    _ModelAdmin = admin.ModelAdmin


@admin.register(Flight)
class FlightAdmin(_ModelAdmin):
    """Lists flights, newest first. Read-only, because only the handler creates them."""

    list_display = ("aircraft", "details")
    search_fields = ("aircraft",)
    ordering = ("-id",)

    def has_add_permission(self, *_args: Any, **_kwargs: Any) -> bool:
        return False

    def has_change_permission(self, *_args: Any, **_kwargs: Any) -> bool:
        return False

    def has_delete_permission(self, *_args: Any, **_kwargs: Any) -> bool:
        return False
