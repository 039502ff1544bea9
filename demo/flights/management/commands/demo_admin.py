"""`demo_admin`: the demo's site with a live queue, to look at in the admin."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from demo.flights import live_site


class Command(BaseCommand):
    """Run the site until Ctrl-C."""

    help = "Run the demo's site with a live queue; sign in as admin, password admin."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options."""
        parser.add_argument(
            "--port", type=int, default=8000, help="the port, or the next free one (default 8000)"
        )
        parser.add_argument("--seconds", type=float, help="end after so long; else on Ctrl-C")

    def handle(self, *, port: int, seconds: float | None, **_: Any) -> None:
        """Run the site."""
        try:
            live_site.run(port, seconds)
        except KeyboardInterrupt:
            self.stdout.write("The site and the workers have ended.")
