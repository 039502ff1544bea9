"""Problems with messages that have failed or have no handler."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue.actions.problems.base import MAX_LISTED, Problem, warn_if
from groupqueue.actions.problems.evidence import Evidence
from groupqueue.actions.problems.wording import (
    describe_unhandled,
    format_count,
    format_group,
    format_name,
    format_seconds,
)
from groupqueue.core.inspection.snapshot import Snapshot

MIN_FAILURES = 20
MIN_FAILING_GROUPS = 5
"""With fewer failing groups, the fault may be theirs, as with one customer's webhook."""
DEAD_LETTER_SECONDS = 3600


def check_undeliverable(evidence: Evidence) -> Iterator[Problem]:
    """Report groups that are halted or have no handler."""
    yield from _check_halted(evidence.snapshot)
    yield from _check_unhandled(evidence)


def check_failures(evidence: Evidence) -> Iterator[Problem]:
    """Report dead letters and failing topics."""
    yield from _check_dead_letters(evidence)
    yield from _check_topics(evidence)


def _check_halted(snapshot: Snapshot) -> Iterator[Problem]:
    if snapshot.halted:
        hint = _(
            "Run `group_queues errors` to see why they halted, then resume the groups or skip their"
            " failed messages."
        )
        text = _("halted groups: %s") % format_count(snapshot.halted)
        yield Problem("halted", "warning", text, hint, "errors")


def _check_unhandled(evidence: Evidence) -> Iterator[Problem]:
    for topic in evidence.snapshot.unhandled:
        hint = _(
            "Start a worker that has a handler for this topic. The groups will then resume"
            " automatically. If the topic is misspelled, skip the messages instead."
        )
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
    hint = _("Run `group_queues dead` to see why they failed, then redrive or delete them.")
    yield Problem("dead-letters", warn_if(recent), text, hint, "dead")


def _check_topics(evidence: Evidence) -> Iterator[Problem]:
    paused = {pause.topic for pause in evidence.snapshot.paused_topics}
    failing = [
        summary
        for summary in evidence.topics.values()
        if summary.failed and not summary.handled
        if paused.isdisjoint((summary.topic, summary.name))
    ]
    for summary in heapq.nlargest(MAX_LISTED, failing, key=lambda summary: summary.failed):
        kinds = [kind for kind in evidence.errors if kind.name == summary.name and kind.retried]
        count = sum(kind.retried for kind in kinds)
        seconds = max((evidence.seconds_since(kind.first_at) for kind in kinds), default=0)
        fields = {"topic": format_name(summary.name), "count": format_count(summary.failed)}
        text = _("topic '%(topic)s' has had no recent success; failed attempts: %(count)s") % fields
        min_groups = 1 if summary.name in evidence.schedules else MIN_FAILING_GROUPS
        is_late = count >= min_groups and seconds > evidence.config.max_lateness
        if is_late:
            fields = {"count": format_count(count), "time": format_seconds(seconds)}
            text += _("; groups waiting: %(count)s (for up to %(time)s)") % fields
        hint = _(
            "Run `group_queues errors` to see why. If a service is down, `group_queues pause-topic`"
            " keeps the messages from using up their attempts."
        )
        if is_late or summary.failed >= MIN_FAILURES:
            topic = {"topic": summary.name}
            yield Problem("topic-failing", warn_if(is_late), text, hint, "topic", topic)
