"""App configuration for the combined fault-injection run."""

from __future__ import annotations

from django.apps import AppConfig


class CommitsConfig(AppConfig):
    name = "proof.commits"
    label = "commits"
    default_auto_field = "django.db.models.BigAutoField"
