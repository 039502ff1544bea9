"""URL configuration for the test suite."""

from __future__ import annotations

from django.contrib import admin
from django.urls import include, path

urlpatterns = [
    path("admin/", admin.site.urls),
    path("queues/", include("groupqueue.urls")),
]
