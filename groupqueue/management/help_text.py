"""The sections and examples in the `--help` output of `group_queues`."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping

from django.core.management.base import DjangoHelpFormatter

SECTIONS = {
    "Monitor a queue": ("stats", "watch", "workers", "groups", "topics", "errors", "log"),
    "Inspect groups and messages": ("find", "runs", "message", "explain", "peek", "history"),
    "Manage groups": ("pause", "resume", "retry", "edit", "skip", "release", "set-tier", "purge"),
    "Manage topics": ("topic", "pause-topic", "resume-topic", "retry-topic", "cancel-topic"),
    "Manage dead letters and bulk jobs": ("dead", "redrive", "drop", "jobs", "stop-job"),
    "Publish and schedule messages": (
        "publish",
        "run-again",
        "scheduled",
        "reschedule",
        "cancel",
        "schedule",
    ),
    "Manage the outbox": ("outbox", "outbox-retry", "outbox-delete", "relay", "kept-rows"),
    "Control and maintain a queue": ("stop", "start", "rate", "reshard", "drop-results", "doctor"),
}

EXAMPLES = {
    "stats": ("--max-lag 300 --max-halted 0", "--queue mail --json"),
    "watch": ("--every 5",),
    "groups": ("--order messages --limit 10", "--state held --all"),
    "log": ("--group order-17",),
    "find": ("order-1", "ada@example.com --payloads"),
    "runs": ("ada@example.com", "--name send_email --outcome dead --since 2h"),
    "message": ("019a4c0e5b7d7c31a2f4e8d09b6c1f57 --payloads",),
    "explain": ("order-17",),
    "peek": ("order-17 --payloads",),
    "history": ("order-17 --limit 100",),
    "pause": ('order-17 --comment "Refund pending"',),
    "resume": ("--error TimeoutError --per-second 50", "order-17", "--all --background"),
    "pause-topic": ('crm.sync --comment "The CRM is down"',),
    "retry-topic": ("crm.sync --per-second 50",),
    "cancel-topic": ("shop.tasks.export --yes",),
    "retry": ("order-17",),
    "edit": ("order-17", "order-17 --set currency=EUR --set items.0.quantity=2"),
    "errors": ("--topic mail.receipt --error timeout",),
    "outbox": ("--state rejected",),
    "set-tier": ("order-17 4",),
    "purge": ("order-17 --yes", "--all"),
    "dead": ("--topic mail.receipt --since 2h", "--topic mail.receipt --payloads"),
    "redrive": ("--topic mail.receipt --since 2h", "--all --background --per-second 100"),
    "drop": ("--until 30d",),
    "publish": (
        """orders.paid '{"id": 17}' --group order-17""",
        "orders.paid --file orders.csv --group 'order-{id}' --dry-run",
    ),
    "schedule": ("--run reports.daily",),
    "stop": ('--comment "Database maintenance"',),
    "rate": ("100/s", "10/m --group customer-7"),
    "relay": ("--rejected retry",),
    "kept-rows": ("discard --yes", "adopt"),
    "reshard": ("--to 4 --allow-previous",),
    "drop-results": ("--older-than 1h", "--older-than 0 --yes"),
    "doctor": ("--repair", "--fail-level warning"),
}
"""Example arguments for each subcommand."""

FEATURED = ("stats", "explain", "retry", "resume", "redrive", "publish")
"""The subcommands whose first example also appears in the top-level help."""


class HelpFormatter(DjangoHelpFormatter, argparse.RawDescriptionHelpFormatter):
    """Django's help formatter, preserving line breaks in the description and epilog."""


def format_overview(subparsers: Mapping[str, argparse.ArgumentParser]) -> str:
    """List the subcommands by section, followed by examples."""
    width = max(map(len, subparsers))
    sections = [
        _format_section(
            title, (f"{name:{width}}  {subparsers[name].description}" for name in names)
        )
        for title, names in SECTIONS.items()
    ]
    examples = (f"%(prog)s {name} {EXAMPLES[name][0]}" for name in FEATURED)
    return "\n\n".join([*sections, _format_section("Examples", examples)])


def format_examples(name: str) -> str | None:
    """Return the epilog for a subcommand, or None if it has no examples."""
    lines = [f"%(prog)s {arguments}" for arguments in EXAMPLES.get(name, ())]
    return _format_section("Examples", lines) if lines else None


def _format_section(title: str, lines: Iterable[str]) -> str:
    return "\n  ".join([f"{title}:", *lines])
