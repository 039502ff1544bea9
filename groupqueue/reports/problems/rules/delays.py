"""Problems with work that is late."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue.core.inspection.lateness import LateGroup
from groupqueue.reports.problems import lateness
from groupqueue.reports.problems.base import MAX_LISTED, Problem, warn_if
from groupqueue.reports.problems.evidence import Evidence, Wait
from groupqueue.reports.problems.wording import (
    describe_snoozed,
    format_command,
    format_count,
    format_group,
    format_reason,
    format_seconds,
)

MIN_INTERRUPTIONS = 2
"""A single interruption is normal for a long call during a deploy."""


def check_delays(evidence: Evidence) -> Iterator[Problem]:
    """Report groups that are blocked, wait for a worker or fall behind."""
    snapshot = evidence.snapshot
    yield from _check_expired(evidence)
    yield from _check_snoozing(evidence)
    yield from _check_paused(evidence)
    timed_out = [late for late in evidence.groups if _is_timed_out(evidence, late)]
    yield from _report_timed_out(evidence, timed_out)
    # A timeout also quarantines its message and delays its group, which isn't another problem.
    explained = {late.view.group for late in timed_out}
    others = [late for late in evidence.groups if late.view.group not in explained]
    unexplained = replace(evidence, groups=others)
    yield from _check_interrupted(unexplained)
    if snapshot.has_worker_registry and not snapshot.workers_alive:
        yield from _check_no_worker(evidence)
    elif not snapshot.stopped_since:
        yield from _check_long_waits(evidence)
        yield from _check_backlogs(unexplained)
        yield from _check_stalled(evidence)


def _check_expired(evidence: Evidence) -> Iterator[Problem]:
    if not evidence.expired_count:
        return
    text = _("messages that expired in the last hour: %s") % format_count(evidence.expired_count)
    if not evidence.expired_failures:
        hint = _("If they should have run, raise expires_in or add workers.")
        yield Problem("expired", "notice", text, hint)
        return
    latest = evidence.expired_failures[0]
    subject = format_group(latest.group, latest.name, latest.id)
    hint = _("Its last error: %(error)s. Run %(errors)s to see any others.") % {
        "error": format_reason(latest.error).replace("`", "'"),  # Backticks mark a command.
        "errors": format_command(evidence.config.name, "errors"),
    }
    if latest.group == latest.id:
        text += _("; %s had failed before it expired") % subject
    else:
        text += _("; %s continued without one that had failed") % subject
        hint += " " + _("For a deadline that halts the group, use retry_for instead of expires_in.")
    yield Problem("expired", "notice", text, hint, "errors")


def _check_snoozing(evidence: Evidence) -> Iterator[Problem]:
    snoozed = evidence.snapshot.snoozed
    if snoozed and snoozed.longest_seconds >= 2 * evidence.config.max_lateness:
        hint = _("Later messages in these groups are blocked. Check what the handler waits for.")
        params = {"group": snoozed.longest_group}
        yield Problem("snoozing", "notice", describe_snoozed(snoozed), hint, "group", params)


def _check_paused(evidence: Evidence) -> Iterator[Problem]:
    limit = evidence.config.max_lateness
    groups = [
        late
        for late in evidence.groups
        if late.view.state == "paused"
        if late.head_age_seconds > limit
        if evidence.seconds_since(late.view.held_since) > limit
    ]
    for late in groups[:MAX_LISTED]:
        hint = _(
            "The pause may protect the group, for example so that a failed step doesn't run again."
            " Check it with %(explain)s. If all of its messages should run, run %(resume)s."
        ) % {
            "explain": format_command(evidence.config.name, "explain", late.view.group),
            "resume": format_command(evidence.config.name, "resume", late.view.group),
        }
        yield _report_group("group-paused", late, _("is paused"), hint)


def _is_timed_out(evidence: Evidence, late: LateGroup) -> bool:
    return (
        late.is_timed_out
        and not late.is_held
        and late.head_age_seconds > evidence.config.grace_seconds
        and not lateness.is_timeout_raised(evidence, late)
    )


def _report_timed_out(evidence: Evidence, groups: list[LateGroup]) -> Iterator[Problem]:
    for late, *similar in _split_by_name(groups):
        hint = _("Run %s to see where it hung. Fix that, or raise its timeout.")
        hint %= format_command(evidence.config.name, "explain", late.view.group)
        yield _report_group("timed-out", late, _("waits for a call that timed out"), hint, similar)


def _check_interrupted(evidence: Evidence) -> Iterator[Problem]:
    groups = [
        late
        for late in evidence.groups
        if late.view.is_quarantined or late.view.interruptions >= MIN_INTERRUPTIONS
        if not late.is_held
        if late.head_age_seconds > evidence.config.max_lateness
    ]
    for late, *similar in _split_by_name(groups):
        hint = _(
            "Run %s to see why. Let its call finish before the next deploy, or split it up. If it"
            " is quarantined, check whether another quarantined call is slow."
        ) % format_command(evidence.config.name, "explain", late.view.group)
        yield _report_group("interrupted", late, _("is interrupted or quarantined"), hint, similar)


def _check_no_worker(evidence: Evidence) -> Iterator[Problem]:
    waits = [_get_wait(late) for late in evidence.groups if late.view.state == "due"]
    waits += evidence.overdue
    if not waits:
        return
    longest = max(waits)
    level = warn_if(longest.seconds > evidence.config.grace_seconds)
    text = _("no workers are running, and %(group)s has been waiting %(time)s")
    hint = _("Start a worker with run_group_workers.")
    yield Problem("no-worker", level, text % _format_wait(longest), hint, "workers")


def _check_long_waits(evidence: Evidence) -> Iterator[Problem]:
    """Check for groups that are due but that no worker claims."""
    limit = evidence.config.max_lateness
    expected = []
    unexpected = [wait for wait in evidence.overdue if wait.seconds > limit]
    for late in evidence.groups:
        if late.view.wait_seconds <= limit or lateness.is_waiting_for_slot(late):
            continue
        if lateness.is_wait_expected(evidence, late):
            expected.append(_get_wait(late))
        else:
            unexpected.append(_get_wait(late))
    waits = unexpected or expected  # An expected wait mustn't hide a shorter, unexpected wait.
    if waits:
        text = _("%(group)s has been waiting %(time)s for a worker") % _format_wait(max(waits))
        hint = _advise_on_wait(evidence, is_expected=not unexpected)
        yield Problem("long-wait", warn_if(unexpected), text, hint, "groups")


def _advise_on_wait(evidence: Evidence, *, is_expected: bool) -> str:
    if is_expected:
        return _("This is expected of work that has a low priority or a rate limit.")
    if lateness.is_at_rate_limit(evidence):
        return _("The queue is at its rate limit, so more workers won't help. Raise the limit.")
    due_tiers = [tier.tier for tier in evidence.snapshot.tiers if tier.due]
    if not all(lateness.is_tier_accepted(evidence, tier) for tier in due_tiers):
        return _("Start a worker without --min-priority, because none accepts every priority.")
    if due_tiers and max(due_tiers) < evidence.config.default_priority:
        return _("The backlog of low-priority work isn't shrinking. Add workers, or publish less.")
    return _(
        "If this is a batch that can wait, give its task a negative priority, or set concurrency"
        " if it has no group. For published messages, use a priority below DEFAULT_PRIORITY. If it"
        " can't wait, run %s to look for slow calls, or add workers."
    ) % format_command(evidence.config.name, "workers")


def _check_backlogs(evidence: Evidence) -> Iterator[Problem]:
    """Check for groups that are handled, but not fast enough."""
    reported_as_schedules = {
        status.group
        for status in evidence.schedule_statuses
        if lateness.is_schedule_behind(evidence, status)
    }
    groups = [
        late
        for late in evidence.groups
        if late.view.group not in reported_as_schedules
        if lateness.is_falling_behind(evidence, late)
        if not lateness.is_stalled(evidence, late)
    ]
    for late in groups[:MAX_LISTED]:
        hint = _advise_on_backlog(evidence, late)
        yield _report_group("group-behind", late, _("is falling behind"), hint)


def _advise_on_backlog(evidence: Evidence, late: LateGroup) -> str:
    if lateness.is_waiting_for_slot(late):
        return _(
            "It is at its concurrency limit. Make its calls faster, or raise the limit if more of"
            " them can safely run at once."
        )
    if lateness.is_paced_by_rate_limit(evidence, late):
        return _("It is at a rate limit. Raise the limit, or publish less.")
    hint = _(
        "Make its handler faster, or add workers if all are busy. If order matters, let the group"
        " empty before you spread its messages over more groups, or new ones will overtake them."
    )
    if late.view.last_error or lateness.is_group_growing(evidence, late):
        return hint
    lower_tier = evidence.config.default_priority - 1
    if lower_tier < 0:
        return hint + " " + _("If the messages can wait, raise MAX_LATENESS.")
    # A group keeps its priority until it is empty, whatever its new messages ask for.
    command = format_command(evidence.config.name, "set-tier", late.view.group, str(lower_tier))
    alternative = _(
        "If the messages can wait, run %s and give new ones a lower priority too (for a task, a"
        " negative one)."
    )
    return hint + " " + alternative % command


def _check_stalled(evidence: Evidence) -> Iterator[Problem]:
    groups = [late for late in evidence.groups if lateness.is_stalled(evidence, late)]
    hint = _(
        "Long calls are using all of its concurrency. If they need the time, give the task its own"
        " timeout. If they are stuck, restart their workers, which runs them again."
    )
    for late in groups[:MAX_LISTED]:
        yield _report_group("group-stalled", late, _("makes no progress"), hint)


def _split_by_name(groups: list[LateGroup]) -> list[list[LateGroup]]:
    """Return the groups of each task or topic, so that their common cause is reported once."""
    by_name: dict[str, list[LateGroup]] = {}
    for late in groups:
        by_name.setdefault(late.name or late.view.group, []).append(late)
    return list(by_name.values())[:MAX_LISTED]


def _report_group(
    problem_id: str, late: LateGroup, state: str, hint: str, similar: Sequence[LateGroup] = ()
) -> Problem:
    text = _("%(group)s %(state)s; messages: %(count)s (oldest: %(time)s)") % {
        "group": format_group(late.view.group, late.name, late.view.head_id),
        "state": state,
        "count": format_count(late.view.depth),
        "time": format_seconds(late.head_age_seconds),
    }
    if similar:
        text += _("; similar groups: %s") % format_count(len(similar))
    return Problem(problem_id, "warning", text, hint, "group", {"group": late.view.group})


def _get_wait(late: LateGroup) -> Wait:
    return Wait(late.view.wait_seconds, late.view.group, late.name, late.view.head_id)


def _format_wait(wait: Wait) -> dict[str, str]:
    return {
        "group": format_group(wait.group, wait.name, wait.message_id),
        "time": format_seconds(wait.seconds),
    }
