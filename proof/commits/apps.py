"""App configuration for the combined fault-injection run."""

from __future__ import annotations

import logging

from django.apps import AppConfig

from proof.commits.state import record_restores


class CommitsConfig(AppConfig):
    name = "proof.commits"
    label = "commits"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        for name in ("groupqueue", "groupqueue.worker"):
            logging.getLogger(name).addFilter(record_restores)
