"""The ModelAdmin for queues: URLs and permissions. The views are loaded by the first request.

`_wrap_view()` requires the view permission, or any action permission, for every URL. See views.py
for the other checks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import (
    HttpRequest,
    HttpResponse,
)
from django.urls import URLPattern, path

from groupqueue.admin.permissions import Permissions
from groupqueue.admin.url_names import get_url_name
from groupqueue.models import GroupQueue

if TYPE_CHECKING:
    from groupqueue.admin.views import Views

    _ModelAdmin = admin.ModelAdmin[GroupQueue]
else:
    _ModelAdmin = admin.ModelAdmin


@admin.register(GroupQueue)
class GroupQueueAdmin(_ModelAdmin):
    """The admin for queues. Queues aren't database rows, so there are no add or change forms."""

    def has_add_permission(self, request: HttpRequest) -> bool:  # noqa: ARG002
        """Return False: queues are defined in the settings."""
        return False

    def has_change_permission(
        self,
        request: HttpRequest,  # noqa: ARG002
        obj: GroupQueue | None = None,  # noqa: ARG002
    ) -> bool:
        """Return False: there is no change form, and actions have their own permissions."""
        return False

    def has_delete_permission(
        self,
        request: HttpRequest,  # noqa: ARG002
        obj: GroupQueue | None = None,  # noqa: ARG002
    ) -> bool:
        """Return False: queues are defined in the settings."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: GroupQueue | None = None) -> bool:
        """Return whether the user has the view permission or any action permission."""
        permissions = self.get_user_permissions(request)
        return super().has_view_permission(request, obj) or permissions.allows_any_action

    def has_manage_permission(self, request: HttpRequest) -> bool:
        """Return whether the user can perform all actions. Payload access is checked separately."""
        return request.user.has_perm("groupqueue.manage_groupqueue")

    def get_user_permissions(self, request: HttpRequest) -> Permissions:
        """Return the user's action and payload permissions."""
        has_perm = request.user.has_perm
        is_manager = self.has_manage_permission(request)
        see_payloads = has_perm("groupqueue.see_payloads")
        return Permissions(
            see_payloads=see_payloads,
            act=is_manager or has_perm("groupqueue.act_on_groups"),
            act_in_bulk=is_manager or has_perm("groupqueue.act_in_bulk"),
            # The editor displays the payload.
            edit_payloads=has_perm("groupqueue.edit_payloads") and see_payloads,
        )

    def get_urls(self) -> list[URLPattern]:
        """Return the URL patterns for the queue pages, in place of ModelAdmin's default patterns.

        The "changelist" and "change" URL names are kept, because the admin's sidebar and index page
        link to them.
        """
        return [
            path("", self._wrap_view(self.changelist_view), name=get_url_name("changelist")),
            # "Recent actions" on the admin index links here.
            path(
                "<path:object_id>/change/",
                self._wrap_view(self.entry_view),
                name=get_url_name("change"),
            ),
            path("groups/<str:action>/", self._wrap_view(self.act_view), name=get_url_name("act")),
            path(
                "queue/<str:action>/",
                self._wrap_view(self.control_view),
                name=get_url_name("control"),
            ),
            path("<str:page>/", self._wrap_view(self.page_view), name=get_url_name("page")),
        ]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show a queue's dashboard. If there are several queues, default to the overview."""
        page = self._views.get_landing_page(request)
        return self.page_view(request, page, extra_context)

    def page_view(
        self, request: HttpRequest, page: str, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render a page, or the landing page if `page` is empty.

        With `part=live`, render only the auto-refreshed fragment, with status 503 if Redis is
        unavailable. Some pages also support `format=json`, or `format=jsonl` for a download.
        """
        return self._views.page_view(request, page, extra_context)

    def entry_view(self, _request: HttpRequest, object_id: str) -> HttpResponse:
        """Redirect from an admin log entry ("queue/group") to the group's or queue's page."""
        return self._views.entry_view(object_id)

    def act_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """Perform an action on a group and redirect back."""
        return self._views.act_view(request, action)

    def control_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """Perform a queue-wide action and redirect back."""
        return self._views.control_view(request, action)

    @property
    def _views(self) -> Views:
        # Every process registers this class, but few of them serve its pages.
        from groupqueue.admin.views import Views  # noqa: PLC0415

        return Views(self, self.get_user_permissions)

    def _wrap_view(self, view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
        """Restrict a view to staff users who have permission to view queues."""

        @wraps(view)
        def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
            if not self.has_view_permission(request):
                raise PermissionDenied
            # Make {% url %} resolve to this admin site.
            request.current_app = self.admin_site.name
            return view(request, *args, **kwargs)

        return self.admin_site.admin_view(wrapper)
