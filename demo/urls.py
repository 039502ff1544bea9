"""URL configuration for the demo."""

from __future__ import annotations

from django.contrib import admin
from django.urls import path
from django.views.generic import RedirectView

# Without a queue in its URL, the admin would open on the list of all queues.
DASHBOARD_URL = "/admin/groupqueue/groupqueue/?queue=default"

urlpatterns = [
    path("admin/", admin.site.urls),
    path("", RedirectView.as_view(url=DASHBOARD_URL)),
]
