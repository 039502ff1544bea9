"""The `demo_admin` command, which serves the admin for a live queue."""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.core.management.base import BaseCommand, CommandError, CommandParser

from demo.flights import live_site


class Command(BaseCommand):
    help = "Run the demo site with a live queue. Log in as admin with password admin."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--port", type=int, default=8000, help="First port to try. Defaults to 8000."
        )
        parser.add_argument("--seconds", type=float, help="Stop after this many seconds.")

    def handle(self, *, port: int, seconds: float | None, **_: Any) -> None:
        if not apps.is_installed("demo.airport"):
            raise CommandError(
                "The admin demo requires Django's Tasks framework."
                " Run make demo-admin, or pip install -e '.[embedded,django-tasks]'."
            )
        try:
            live_site.run(port, seconds)
        except KeyboardInterrupt:
            self.stdout.write("Stopped the site and the workers.")
