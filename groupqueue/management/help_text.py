"""The sections and examples in the `--help` output of `group_queues`."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping

from django.core.management.base import DjangoHelpFormatter

COMMON = ("stats", "explain", "errors", "retry", "skip", "runs", "doctor")
"""The subcommands that most people need, which the help lists first."""

SECTIONS = {
    "Common subcommands": COMMON,
    "Monitor a queue": ("watch", "workers", "groups", "topics", "log"),
    "Inspect groups and messages": ("find", "message", "peek", "history"),
    "Manage groups": ("pause", "resume", "edit", "release", "set-tier", "purge"),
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
    "Control and maintain a queue": ("stop", "start", "rate", "reshard", "drop-results"),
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

FEATURED = ("stats", "explain order-17", "retry order-17", "runs --since 2h")
"""The examples in the top-level help."""


class HelpFormatter(DjangoHelpFormatter, argparse.RawDescriptionHelpFormatter):
    """Django's help formatter, preserving line breaks in the description and epilog."""


def format_overview(subparsers: Mapping[str, argparse.ArgumentParser]) -> str:
    """List the common subcommands with examples, followed by the others by section."""
    width = max(map(len, subparsers))
    common, *others = [
        _format_section(
            title, (f"{name:{width}}  {subparsers[name].description}" for name in names)
        )
        for title, names in SECTIONS.items()
    ]
    examples = _format_section("Examples", (f"%(prog)s {example}" for example in FEATURED))
    return "\n\n".join([common, examples, *others])


def format_examples(name: str) -> str | None:
    """Return the epilog for a subcommand, or None if it has no examples."""
    lines = [f"%(prog)s {arguments}" for arguments in EXAMPLES.get(name, ())]
    return _format_section("Examples", lines) if lines else None


def _format_section(title: str, lines: Iterable[str]) -> str:
    return "\n  ".join([f"{title}:", *lines])
