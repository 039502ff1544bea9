"""The `demo_flights` command, which processes a month of flights and prints a JSON summary."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from demo.flights import replay
from groupqueue.exceptions import GroupQueueError


class Command(BaseCommand):
    help = "Send a month of flights through the queue and check their order for each aircraft."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--rows", type=int, help="Number of rows to read. Defaults to all.")

    def handle(self, *, rows: int | None, **_: Any) -> None:
        if rows is not None and rows < 1:
            raise CommandError(f"--rows must be at least 1, got {rows}")
        try:
            result = replay.run(rows)
        except GroupQueueError as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            raise CommandError("Interrupted. The workers have stopped.", returncode=130) from None
        self.stderr.write(str(result), self.style.SUCCESS if result.is_correct else None)
        self.stdout.write(json.dumps(asdict(result)))
        if not result.is_correct:
            sys.exit(1)
