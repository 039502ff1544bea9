"""`demo_flights`: a month of real flights through the queue, checked; ends with a line of JSON."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from demo.flights import replay
from groupqueue.exceptions import GroupQueueError


class Command(BaseCommand):
    """Run the demo; exit code 0 says that all is right."""

    help = "Send a month of flights through the queue, and check that each aircraft's are in order."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the option."""
        parser.add_argument("--rows", type=int, help="read only the first rows; all by default")

    def handle(self, *, rows: int | None, **_: Any) -> None:
        """Run, say what was shown, and write the result."""
        if rows is not None and rows < 1:
            raise CommandError("--rows takes a whole number from 1 up")
        try:
            result = replay.run(rows)
        except GroupQueueError as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            raise CommandError("interrupted; the workers have ended", returncode=130) from None
        self.stderr.write(str(result), self.style.SUCCESS if result.is_right else None)
        self.stdout.write(json.dumps(asdict(result)))
        if not result.is_right:
            sys.exit(1)
