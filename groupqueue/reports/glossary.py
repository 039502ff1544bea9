"""The words that the admin and the commands use for states, outcomes and failures."""

from __future__ import annotations

from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

from groupqueue.core.inspection.snapshot import GroupView

GROUP_COUNTS = {
    "due": pgettext_lazy("groups", "Ready"),
    "leased": pgettext_lazy("groups", "Running"),
    "parked": pgettext_lazy("groups", "Postponed"),
    "held": pgettext_lazy("groups", "Halted or paused"),
}
"""The heading of each of the counts that add up to a queue's groups."""

GROUP_STATES = {
    "due": (pgettext_lazy("state of a group", "ready"), _("waiting for a worker")),
    "leased": (pgettext_lazy("state of a group", "running"), _("being handled by a worker")),
    "retrying": (pgettext_lazy("state of a group", "retrying"), _("waiting for the next attempt")),
    "parked": (
        pgettext_lazy("state of a group", "postponed"),
        _("waiting for a snooze, a batching window, quarantine or a free slot"),
    ),
    "unhandled": (
        pgettext_lazy("state of a group", "no handler"),
        _("no worker has a handler for the first message"),
    ),
    "scheduled": (
        pgettext_lazy("state of a group", "scheduled"),
        _("waiting for a delayed first message"),
    ),
    "rate-limited": (
        pgettext_lazy("state of a group", "rate-limited"),
        _("delayed by the group's rate limit"),
    ),
    "paused": (pgettext_lazy("state of a group", "paused"), _("suspended by an operator")),
    "halted": (
        pgettext_lazy("state of a group", "halted"),
        _("blocked by a message that failed permanently"),
    ),
}
"""The label and the description of each result of `get_display_state()`."""

REASONS = {
    "max_attempts": _("no attempts left"),
    "max_block": _("blocked its group for too long"),
    "retry_for": _("no retry time left"),
    "rejected": _("rejected"),
    "outage": _("an outage lasted too long"),
    "poison": _("kept crashing or timing out"),
    "timeout": _("timed out"),
    "corrupt": _("corrupt message"),
    "codec": _("the codec failed"),
    "payload": _("invalid payload"),
    "group": _("an earlier message failed"),
    "skipped": _("skipped by an operator"),
    "redriven": _("an earlier message was redriven after a later one had halted the group"),
}
"""The wording of each built-in reason for halting or dead-lettering a message."""

OUTCOMES = {
    "handled": _("succeeded"),
    "declined": _("declined"),
    "dead": _("failed"),
    "skipped": _("skipped"),
    "cancelled": _("cancelled"),
    "expired": _("expired"),
    "superseded": _("superseded"),
}
"""The label of each outcome in the history."""

STATUSES = {
    "queued": _("queued"),
    "running": _("running"),
    "retrying": _("retrying"),
    "scheduled": _("scheduled"),
    "halted": _("halted"),
    "dead": _("dead-lettered"),
}
"""The label of each status of an unfinished message or a dead letter."""

SKIPPED_TICKS = {
    "late": _("missed"),
    "running": _("skipped: previous run not finished"),
    "full": _("skipped: group full"),
    "paused": _("skipped: topic paused"),
}
"""The label of each reason why a schedule's tick didn't start a run."""

COUNTERS = {
    "published": _("Published"),
    "duplicates": _("Duplicates skipped"),
    "collisions": _("Dedup key collisions"),
    "delivered": _("Delivered"),
    "acked": _("Succeeded"),
    "declined": _("Declined"),
    "superseded": _("Superseded"),
    "retried": _("Retried"),
    "released": _("Released"),
    "dead": _("Dead-lettered"),
    "halted": _("Halted"),
    "expired": _("Expired"),
    "cancelled": _("Cancelled"),
    "purged": _("Purged"),
    "redriven": _("Redriven"),
    "restored": _("Restored"),
    "dropped": _("Dead letters deleted"),
    "trimmed": _("Dead letters trimmed"),
}
"""The label of each of a queue's lifetime counters."""


def get_display_state(group: GroupView) -> str:
    """Return a group's key in `GROUP_STATES`, which tells apart the reasons for being parked."""
    if group.state != "parked":
        return group.state
    if group.paused_topic:  # Only an operator can end this wait.
        return "paused"
    return "retrying" if group.failures else "parked"
