"""Problems with messages that have failed or have no handler."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.actions.problems import lateness
from groupqueue.actions.problems.base import MAX_LISTED, Problem, warn_if
from groupqueue.actions.problems.evidence import Evidence
from groupqueue.actions.problems.wording import (
    describe_unhandled,
    format_command,
    format_count,
    format_group,
    format_name,
    format_seconds,
)
from groupqueue.core.inspection.lateness import FailingMessage

MIN_FAILURES = 20
"""This many failures without a success are a notice, even before any message is late."""
DEAD_LETTER_SECONDS = 3600


def check_undeliverable(evidence: Evidence) -> Iterator[Problem]:
    """Report groups that are halted or have no handler."""
    yield from _check_halted(evidence)
    yield from _check_unhandled(evidence)


def check_failures(evidence: Evidence) -> Iterator[Problem]:
    """Report dead letters, failing topics and the groups that failures block."""
    yield from _check_dead_letters(evidence)
    # `topic-paused` already covers a paused topic. Its messages can still look as if they were
    # being retried, until a worker claims their groups and parks them.
    paused = {pause.topic for pause in evidence.snapshot.paused_topics}
    messages = [
        message for message in evidence.failing if paused.isdisjoint((message.topic, message.name))
    ]
    names = dict.fromkeys(message.name for message in messages)
    failing_topics = [name for name in names if lateness.is_topic_failing(evidence, name)]
    for name in failing_topics:
        yield _report_failing_topic(evidence, name)
    others = [message for message in messages if message.name not in failing_topics]
    yield from _check_blocked(evidence, others)
    yield from _check_recent_failures(evidence, ignored=paused.union(failing_topics))


def _check_halted(evidence: Evidence) -> Iterator[Problem]:
    queue = evidence.config.name
    if evidence.snapshot.halted:
        hint = _(
            "Run %(errors)s to see why they halted. Fix the cause and run %(resume)s, or skip their"
            " failed messages."
        ) % {
            "errors": format_command(queue, "errors"),
            "resume": format_command(queue, "resume --all"),
        }
        text = _("halted groups: %s") % format_count(evidence.snapshot.halted)
        yield Problem("halted", "warning", text, hint, "errors")


def _check_unhandled(evidence: Evidence) -> Iterator[Problem]:
    for topic in evidence.snapshot.unhandled:
        hint = _(
            "Start a worker that has a handler for this topic. The groups will then resume"
            " automatically. If the topic is misspelled, delete its messages with %s."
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
    hint = _("Run %s to see why they failed, then redrive or drop them.")
    hint %= format_command(evidence.config.name, "dead")
    yield Problem("dead-letters", warn_if(recent), text, hint, "dead")


def _report_failing_topic(evidence: Evidence, name: str) -> Problem:
    messages = [message for message in evidence.failing if message.name == name]
    text = _(
        "topic '%(topic)s' has had no recent success; messages retrying: %(count)s (for up to"
        " %(time)s)"
    ) % {
        "topic": format_name(name),
        "count": format_count(len(messages)),
        "time": format_seconds(messages[0].seconds),
    }
    blocked = sum(message.blocked_messages for message in messages)
    if blocked:
        text += _("; messages waiting behind them: %s") % format_count(blocked)
    hint = _advise_on_topic(evidence, name)
    return Problem("topic-failing", "warning", text, hint, "topic", {"topic": name})


def _check_blocked(evidence: Evidence, messages: list[FailingMessage]) -> Iterator[Problem]:
    queue = evidence.config.name
    blocking = [message for message in messages if lateness.is_blocking(evidence, message)]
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
            "Run %(explain)s to see why. Fix the cause and run %(retry)s, or skip the message. If"
            " such a wait is normal, set retry_for on the task or handler."
        ) % {
            "explain": format_command(queue, "explain", message.group),
            "retry": format_command(queue, "retry", message.group),
        }
        yield Problem("group-blocked", "warning", text, hint, "group", {"group": message.group})


def _check_recent_failures(evidence: Evidence, ignored: set[str]) -> Iterator[Problem]:
    summaries = [
        summary
        for summary in evidence.topics.values()
        if summary.failed >= MIN_FAILURES and not summary.handled
        if ignored.isdisjoint((summary.topic, summary.name))
    ]
    for summary in heapq.nlargest(MAX_LISTED, summaries, key=lambda summary: summary.failed):
        fields = {"topic": format_name(summary.name), "count": format_count(summary.failed)}
        text = _("topic '%(topic)s' has had no recent success; failed attempts: %(count)s") % fields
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
