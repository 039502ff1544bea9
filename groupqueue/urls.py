"""URL patterns for the monitoring endpoints."""

from __future__ import annotations

from django.urls import path

from groupqueue import monitoring

app_name = "groupqueue"
urlpatterns = [
    path("stats.json", monitoring.stats, name="stats"),
    path("metrics", monitoring.metrics, name="metrics"),
]
