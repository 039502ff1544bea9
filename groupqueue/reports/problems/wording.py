"""Phrases that problems share with each other, with `stats` and with the admin."""

from __future__ import annotations

import re

from django.utils.formats import number_format
from django.utils.translation import gettext as _

from groupqueue.common.command_lines import format_command_line, format_short_command
from groupqueue.common.time_formats import format_duration, format_time
from groupqueue.core.display_names import abbreviate_group, abbreviate_ungrouped, shorten_name
from groupqueue.core.inspection.snapshot import Snapshot, UnhandledTopic
from groupqueue.core.inspection.snoozes import SnoozeSummary
from groupqueue.core.inspection.topic_pauses import PausedTopic
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.reports.declared_tasks import is_declared_task

MAX_NAME_LENGTH = 60
MAX_REASON_LENGTH = 120

_COMMAND_START = re.compile(r"`group_queues ([a-z-]+)")


def describe_snoozed(snoozed: SnoozeSummary) -> str:
    """Describe how many groups are snoozed, and for how long."""
    text = _("snoozing groups: %(count)s; %(group)s has been snoozing the longest (%(time)s)")
    return text % {
        "count": format_count(snoozed.groups, is_exact=snoozed.is_complete),
        "group": format_group(snoozed.longest_group),
        "time": format_seconds(snoozed.longest_seconds),
    }


def describe_unhandled(topic: UnhandledTopic) -> str:
    """Describe the groups that are waiting because their topic has no handler."""
    text = _("no handler for topic '%(topic)s' since %(time)s; groups waiting: %(count)s")
    return text % {
        "topic": format_name(topic.topic),
        "time": format_time(topic.since),
        "count": format_count(topic.groups),
    }


def describe_paused(pause: PausedTopic) -> str:
    """Describe who paused a topic, when and why."""
    text = _("%(topic)s has been paused since %(time)s")
    if pause.user:
        text = _("%(topic)s has been paused by %(user)s since %(time)s")
    text %= {
        "topic": format_topic(pause.topic),
        "user": format_name(pause.user),
        "time": format_time(pause.since),
    }
    reason = format_reason(pause.reason)
    text += f" ({reason}); " if reason else "; "
    return text + _("groups waiting: %s") % format_count(pause.groups)


def describe_stopped(snapshot: Snapshot) -> str:
    """Describe when and why the queue was stopped, naming the shards if only some are stopped."""
    text = _("the queue has been stopped since %(time)s")
    if snapshot.stopped_only_in:
        text = _("the queue has been stopped only in shards %(shards)s since %(time)s")
    text %= {
        "time": format_time(snapshot.stopped_since),
        "shards": ", ".join(map(str, snapshot.stopped_only_in)),
    }
    reason = format_reason(snapshot.stopped_reason)
    return f"{text}: {reason}" if reason else text


def describe_data_loss(snapshot: Snapshot, *, is_durable: bool) -> str:
    """Describe when Redis was found to have lost data, naming the shards of a sharded queue."""
    shards = ", ".join(str(shard.shard) for shard in snapshot.shards if shard.data_lost_at)
    text = _("Redis lost data (detected at %(time)s)")
    if shards:
        text = _("Redis lost data in shards %(shards)s (detected at %(time)s)")
    text %= {"time": format_time(snapshot.data_lost_at), "shards": shards}
    if is_durable or snapshot.replayed:
        text += f"; {describe_replayed(snapshot)}"
    return text


def describe_replayed(snapshot: Snapshot) -> str:
    """Describe how many lost messages a durable queue has recently restored."""
    return _("messages restored from the database: %s") % format_count(snapshot.replayed)


def describe_clock_rollback(snapshot: Snapshot) -> str:
    """Describe how far the server's clock is behind the start of the latest lease."""
    return _("the server's clock moved backwards by %s") % format_seconds(
        snapshot.clock_back_seconds
    )


def format_command(queue: str, subcommand: str, name: str = "", *arguments: str) -> str:
    """Format a `group_queues` command for use in a sentence. See `format_command_line`."""
    return f"`{format_short_command(queue, subcommand, name, *arguments)}`"


def expand_commands(hint: str) -> str:
    """Complete the commands from `format_command`, so that they can be pasted as they are."""
    # The queue's option, if any, follows the part that is replaced.
    return _COMMAND_START.sub(lambda match: f"`{format_command_line('default', match[1])}", hint)


def format_group(group: str, name: str = "", message_id: str = "") -> str:
    """Name a group, or a message that has none, followed by its topic or task."""
    short_id = abbreviate_ungrouped(group, message_id)
    label = format_name(abbreviate_group(group, name))
    text = _("message %s") % short_id if short_id else _("group '%s'") % label
    if name in ("", group):
        return text
    return f"{text} ({format_name(name)})"


def format_topic(name: str) -> str:
    """Name a topic or a task."""
    text = _("task '%s'") if is_declared_task(name) else _("topic '%s'")
    return text % format_name(name)


def format_name(text: str) -> str:
    """Make a name printable and short."""
    return shorten_name(printable(text), MAX_NAME_LENGTH)


def format_reason(text: str) -> str:
    """Make free text printable and short."""
    return truncate(printable(text), MAX_REASON_LENGTH)


def format_count(count: int, *, is_exact: bool = True) -> str:
    """Format a count, or a lower bound for one."""
    text = number_format(count, force_grouping=True)
    return text if is_exact else _("at least %s") % text


def format_seconds(seconds: float) -> str:
    """Format a duration for the current locale."""
    return format_duration(seconds, localize=True)
