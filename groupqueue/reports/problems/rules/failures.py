"""Problems with messages that have failed or have no handler."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.core.inspection.lateness import FailingMessage
from groupqueue.core.inspection.stored_messages import get_expiry_ms
from groupqueue.reports.problems import failing
from groupqueue.reports.problems.base import MAX_LISTED, Problem, warn_if
from groupqueue.reports.problems.evidence import Evidence
from groupqueue.reports.problems.wording import (
    describe_unhandled,
    format_command,
    format_count,
    format_group,
    format_seconds,
    format_topic,
)

MIN_FAILURES = 20
"""This many failures without a success are a notice, even before any message is late."""
DEAD_LETTER_SECONDS = 3600


def check_undeliverable(evidence: Evidence) -> Iterator[Problem]:
    """Report groups that are halted or have no handler."""
    yield from _check_halted(evidence)
    yield from _check_unhandled(evidence)


def check_failures(evidence: Evidence) -> Iterator[Problem]:
    """Report dead letters, and work that keeps failing."""
    yield from _check_dead_letters(evidence)
    # `topic-paused` already covers a paused topic. Its messages can still look as if they were
    # being retried, until a worker claims their groups and parks them.
    paused = {pause.topic for pause in evidence.snapshot.paused_topics}
    for works in (evidence.failing, evidence.expiries, evidence.topics.values()):
        paused |= {work.name for work in works if work.topic in paused}
    names = [name for name in evidence.outcomes if name not in paused]
    failing_topics = [name for name in names if failing.is_topic_failing(evidence, name)]
    for name in failing_topics:
        yield _report_failing_topic(evidence, name)

    reported = paused.union(failing_topics)
    messages = [
        message
        for message in evidence.failing
        if message.name not in reported
        if failing.has_failed_too_long(evidence, message.name, message.seconds)
    ]
    yield from _check_blocked(evidence, messages)
    yield from _check_retrying(evidence, messages)
    yield from _check_expiring(evidence, ignored=reported)
    yield from _check_recent_failures(evidence, ignored=reported)


def check_shared_keys(evidence: Evidence) -> Iterator[Problem]:
    """Report messages that were dropped as duplicates of another step."""
    if not evidence.collision_count:
        return
    text = _(
        "messages dropped in the last hour because another task, topic or group had their dedup"
        " key: %s"
    )
    hint = _(
        "Their groups continued without them. To see which tasks or topics, search the logs for"
        " “has used its dedup_key”. Give each task and group its own keys, and enqueue only the"
        " dropped messages again. They then run after their groups' later steps. Old and new keys"
        " don't match, so a duplicate of an earlier message can run."
    )
    yield Problem("key-shared", "warning", text % format_count(evidence.collision_count), hint)


def _check_halted(evidence: Evidence) -> Iterator[Problem]:
    if evidence.snapshot.halted:
        text = _("halted groups: %s") % format_count(evidence.snapshot.halted)
        yield Problem("halted", "warning", text, _advise_on_halted(evidence), "errors")


def _advise_on_halted(evidence: Evidence) -> str:
    queue = evidence.config.name
    halted = [view for view in evidence.snapshot.held if view.state == "halted"]
    now_ms = evidence.snapshot.taken_at.timestamp() * 1000
    listed = (view.group for view in halted if get_expiry_ms(view) > now_ms)
    group = next(listed, "GROUP")  # Thousands of paused groups can hide the halted ones.
    commands = {
        "explain": format_command(queue, "explain", group),
        "retry": format_command(queue, "retry", group),
        "errors": format_command(queue, "errors"),
        "resume": format_command(queue, "resume --all"),
    }
    hint = _(
        "Run %(errors)s to see why they halted. Fix the cause, then retry one with %(retry)s or all"
        " with %(resume)s. If you skip a failed message, its group continues without it."
    )
    if evidence.snapshot.halted == 1:
        hint = _(
            "Run %(explain)s to see why. Fix the cause and run %(retry)s. If you skip the failed"
            " message, its group continues without it."
        )
    expired = next((view for view in halted if get_expiry_ms(view) <= now_ms), None)
    if expired is None:
        return hint % commands
    warning = _(
        "A retry or a resume drops a failed step that has expired, and any later steps run without"
        " it. First run %s, which shows such a step and what to do."
    ) % format_command(queue, "explain", expired.group)
    return warning if evidence.snapshot.halted == 1 else f"{warning} {hint % commands}"


def _check_unhandled(evidence: Evidence) -> Iterator[Problem]:
    for topic in evidence.snapshot.unhandled:
        hint = _(
            "Start a worker that has a handler for this topic. The groups will then resume"
            " automatically. If the topic is misspelled, delete its messages with %s, but their"
            " groups then continue without them."
        ) % format_command(evidence.config.name, "cancel-topic", topic.topic)
        level = warn_if(evidence.seconds_since(topic.since) > evidence.config.grace_seconds)
        text = describe_unhandled(topic)
        yield Problem("unhandled", level, text, hint, "groups", {"order": "parked"})


def _check_dead_letters(evidence: Evidence) -> Iterator[Problem]:
    if not evidence.snapshot.dead_letters:
        return
    text = _("dead letters: %s") % format_count(evidence.snapshot.dead_letters)
    recent = [
        letter
        for letter in evidence.dead_letters
        if evidence.seconds_since(letter.died_at) < DEAD_LETTER_SECONDS
    ]
    if recent:
        latest = recent[0]
        text += _("; latest: %(name)s, %(time)s ago") % {
            "name": format_group(latest.group, latest.message.name, latest.message.id),
            "time": format_seconds(evidence.seconds_since(latest.died_at)),
        }
    hint = _(
        "Run %s to see why they failed, and fix the cause. A redrive also runs any messages that an"
        " operator has skipped. To leave those out, redrive by reason, as in --reason max_attempts,"
        " and end with --reason group for later steps. A group's steps that failed for different"
        " reasons can then run out of order."
    ) % format_command(evidence.config.name, "dead")
    yield Problem("dead-letters", warn_if(recent), text, hint, "dead")


def _report_failing_topic(evidence: Evidence, name: str) -> Problem:
    messages = [message for message in evidence.failing if message.name == name]
    outcomes = evidence.outcomes[name]
    text = _("%s has had no recent success") % format_topic(name)
    if outcomes.failures:
        text += _("; failed attempts: %s") % format_count(outcomes.failures)
    if messages:
        text += _("; messages retrying: %(count)s (for up to %(time)s)") % {
            "count": format_count(len(messages)),
            "time": format_seconds(messages[0].seconds),
        }
    blocked = sum(message.blocked_messages for message in messages)
    if blocked:
        text += _("; messages waiting behind them: %s") % format_count(blocked)
    hint = _advise_on_topic(evidence, name) if messages else _advise_on_removed()
    return Problem("topic-failing", "warning", text, hint, "topic", {"topic": name})


def _check_blocked(evidence: Evidence, messages: list[FailingMessage]) -> Iterator[Problem]:
    queue = evidence.config.name
    blocking = [message for message in messages if message.blocked_messages]
    for message in blocking[:MAX_LISTED]:
        text = _(
            "the first message of %(group)s has been failing for %(time)s; messages waiting behind"
            " it: %(count)s"
        ) % {
            "group": format_group(message.group, message.name),
            "time": format_seconds(message.seconds),
            "count": format_count(message.blocked_messages),
        }
        hint = _(
            "Run %(explain)s to see why. Fix the cause and run %(retry)s. If you skip the message,"
            " its group continues without it. If such a wait is normal, set retry_for on the task"
            " or handler."
        ) % {
            "explain": format_command(queue, "explain", message.group),
            "retry": format_command(queue, "retry", message.group),
        }
        yield Problem("group-blocked", "warning", text, hint, "group", {"group": message.group})


def _check_retrying(evidence: Evidence, messages: list[FailingMessage]) -> Iterator[Problem]:
    """Report the messages that block no others, once for each topic."""
    head_ids = {late.view.group: late.view.head_id for late in evidence.groups}
    by_name: dict[str, list[FailingMessage]] = {}
    for message in messages:
        if not message.blocked_messages and not message.has_failed_once:
            by_name.setdefault(message.name, []).append(message)
    for longest, *others in list(by_name.values())[:MAX_LISTED]:
        message_id = head_ids.get(longest.group, "")
        text = _("%(group)s has been failing for %(time)s") % {
            "group": format_group(longest.group, longest.name, message_id),
            "time": format_seconds(longest.seconds),
        }
        if others:
            text += _("; similar messages: %s") % format_count(len(others))
        hint = _("Run %s to see why. If this is normal, set retry_for on the task or handler.")
        hint %= format_command(evidence.config.name, "explain", longest.group)
        yield Problem("keeps-failing", "warning", text, hint, "group", {"group": longest.group})


def _check_expiring(evidence: Evidence, ignored: set[str]) -> Iterator[Problem]:
    problems = []
    for name in sorted({expiry.name for expiry in evidence.expiries} - ignored):
        seconds = failing.measure_expiring_seconds(evidence, name)
        if failing.has_failed_too_long(evidence, name, seconds):
            text = _("messages of %(topic)s have been failing and expiring for %(time)s")
            text %= {"topic": format_topic(name), "time": format_seconds(seconds)}
            hint = _advise_on_removed()
            params = {"topic": name}
            problems.append(Problem("keeps-failing", "warning", text, hint, "topic", params))
    yield from problems[:MAX_LISTED]


def _check_recent_failures(evidence: Evidence, ignored: set[str]) -> Iterator[Problem]:
    summaries = [
        summary
        for summary in evidence.topics.values()
        if summary.failed >= MIN_FAILURES and not summary.handled
        if summary.name not in ignored
    ]
    for summary in heapq.nlargest(MAX_LISTED, summaries, key=lambda summary: summary.failed):
        fields = {"topic": format_topic(summary.name), "count": format_count(summary.failed)}
        text = _("%(topic)s has had no recent success; failed attempts: %(count)s") % fields
        hint = _advise_on_topic(evidence, summary.name)
        yield Problem("topic-failing", "notice", text, hint, "topic", {"topic": summary.name})


def _advise_on_topic(evidence: Evidence, name: str) -> str:
    queue = evidence.config.name
    return _(
        "Run %(errors)s to see why, and %(retry)s once it's fixed. If a service is down, %(pause)s"
        " keeps the messages from using up their attempts."
    ) % {
        "errors": format_command(queue, "errors"),
        "retry": format_command(queue, "retry-topic", name),
        "pause": format_command(queue, "pause-topic", name),
    }


def _advise_on_removed() -> str:
    return _("The failed messages are no longer being retried. The workers' logs have the errors.")
