"""Run the `publish` subcommand."""

from __future__ import annotations

from pathlib import Path

from tests.management.conftest import CommandResult, run_cli


def publish(path: Path, *options: str) -> CommandResult:
    return run_cli("publish", "orders", "--group", "order-{number}", "--file", path, *options)
