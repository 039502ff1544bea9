"""What can an operator do in the admin with one group, or with a whole queue?"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple
from urllib.parse import parse_qsl

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.filters import describe_job, parse_dead_letter_filter
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.audit_log import Action as Noted
from groupqueue.core.operations.bulk_jobs import BulkJob, JobKind
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.core.text import printable
from groupqueue.exceptions import InvalidArgument
from groupqueue.periodic import run_now
from groupqueue.queues import Queue, get_queue


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The queue or group to act on, and the operator."""

    queue: str
    group: str
    """Empty for the whole queue."""
    message_id: str
    operator: str
    said: Mapping[str, str] = field(default_factory=dict)
    """What the operator said in the form."""

    def __str__(self) -> str:
        return f"{self.queue}/{printable(self.group)}" if self.group else self.queue

    @property
    def source(self) -> Queue:
        """The queue, which gives up soon: the operator is waiting."""
        return get_queue(self.queue, patient=False)

    @property
    def why(self) -> str:
        """The operator's name, and the reason if one was given."""
        by, reason = _("by %(operator)s") % {"operator": self.operator}, self.said.get("why", "")
        return f"{reason.strip()} ({by})" if reason.strip() else by

    @property
    def names(self) -> dict[str, str]:
        """What texts call them."""
        return {
            "queue": self.queue,
            "group": printable(self.group),
            "message": printable(self.message_id),
        }


class Outcome(NamedTuple):
    """The result of an action."""

    done: bool
    text: str
    """Shown to the operator; if the action was done, it is also in the admin's log."""
    message_id: str = ""
    """The message to follow, if one was sent on its way."""


def pause(target: Target) -> Outcome:
    """Pause the group until it is resumed."""
    if target.source.pause(target.group, target.why):
        return Outcome(True, _("Paused group %(group)s.") % target.names)
    return Outcome(False, _("Group %(group)s is held already.") % target.names)


def resume(target: Target) -> Outcome:
    """Let the group go on; the head of a halted group gets a new set of attempts."""
    if target.source.resume(target.group):
        return Outcome(True, _("Resumed group %(group)s.") % target.names, target.message_id)
    return Outcome(False, _("Group %(group)s is not held any more.") % target.names)


def retry(target: Target) -> Outcome:
    """Let the head be tried now, whatever it waits for."""
    head = target.source.explain(target.group).group.head_id
    if target.source.retry(target.group):
        return Outcome(True, _("Group %(group)s is tried now.") % target.names, head)
    return Outcome(False, _("Group %(group)s has nothing that waits to be tried.") % target.names)


def skip(target: Target) -> Outcome:
    """Dead-letter the head, if it is still the message that the page showed."""
    texts = {
        "ok": _("Skipped message %(message)s, the head of group %(group)s."),
        "leased": _("Nothing was skipped: a worker holds group %(group)s at the moment."),
        "moved": _("Nothing was skipped: message %(message)s is not the head of %(group)s now."),
    }
    word = target.source.skip(target.group, target.message_id)
    return Outcome(word == "ok", texts[word] % target.names)


def set_rate(target: Target) -> Outcome:
    """Set how often messages of the group are delivered."""
    rate = target.said.get("rate", "").strip()
    target.source.set_rate(rate or None, target.group)
    rate = printable(rate) or _("as the settings say")
    text = _("The rate of group %(group)s is now: %(rate)s.")
    return Outcome(True, text % {**target.names, "rate": rate})


def set_tier(target: Target) -> Outcome:
    """Move the group with its messages into another tier."""
    tier = target.said.get("tier", "").strip()
    if not tier.isdecimal():
        raise InvalidArgument(f"a tier is a number from 0 to 4, not {tier!r}")
    names = {**target.names, "tier": tier}
    if target.source.set_tier(target.group, int(tier)):
        return Outcome(True, _("Group %(group)s is in tier %(tier)s now.") % names)
    return Outcome(False, _("Group %(group)s has no messages.") % names)


def release(target: Target) -> Outcome:
    """Take the group from the worker that has it."""
    if target.source.release(target.group):
        text = _("Took group %(group)s from its worker.") % target.names
        return Outcome(True, text, target.message_id)
    return Outcome(False, _("No worker has group %(group)s.") % target.names)


def purge(target: Target) -> Outcome:
    """Throw all messages of the group away."""
    count = target.source.purge(target.group)
    names = {**target.names, "count": formatting.format_number(count)}
    if count:
        return Outcome(True, _("Threw %(count)s messages of group %(group)s away.") % names)
    return Outcome(False, _("Group %(group)s has no messages.") % names)


def stop(target: Target) -> Outcome:
    """Pause the whole queue."""
    if target.source.stop(target.why):
        return Outcome(True, _("Stopped queue %(queue)s.") % target.names)
    return Outcome(False, _("Queue %(queue)s is stopped already.") % target.names)


def start(target: Target) -> Outcome:
    """Let a stopped queue go on."""
    if target.source.start():
        return Outcome(True, _("Started queue %(queue)s.") % target.names)
    return Outcome(False, _("Queue %(queue)s is not stopped any more.") % target.names)


def stop_job(target: Target) -> Outcome:
    """End what workers carry out."""
    if target.source.stop_job(target.said.get("job", "")):
        return Outcome(True, _("Stopped the job. What it has done stays done."))
    return Outcome(False, _("The job has ended already."))


def run_periodic(target: Target) -> Outcome:
    """Publish a periodic message at once."""
    published = run_now(target.source, target.said.get("topic", ""))
    names = {"topic": printable(published.topic), "message": published.id}
    return Outcome(True, _("Published message %(message)s of %(topic)s.") % names)


def resume_many(target: Target) -> Outcome:
    """Have workers resume the halted groups that the page has selected."""
    selected = _selection(target)
    wanted = HaltFilter(topic=selected.get("topic"), error_kind=selected.get("error_kind"))
    return _submit(target, "resume", wanted)


def redrive(target: Target) -> Outcome:
    """Have workers put the dead letters back that the page has selected."""
    return _submit(target, "redrive", parse_dead_letter_filter(_selection(target)))


def drop(target: Target) -> Outcome:
    """Have workers throw the dead letters away that the page has selected."""
    return _submit(target, "drop", parse_dead_letter_filter(_selection(target)))


def _selection(target: Target) -> dict[str, str]:
    """Return what the page has selected, as it was, with all characters."""
    if "wanted" not in target.said:
        raise InvalidArgument("the form does not say which")
    return dict(parse_qsl(target.said["wanted"], keep_blank_values=True))


def _submit(target: Target, kind: JobKind, wanted: HaltFilter | LetterFilter) -> Outcome:
    text = target.said.get("per_second", "").strip()
    try:
        speed = float(text) if text else None
    except ValueError:
        raise InvalidArgument(f"{text!r} is no number of messages a second") from None
    why = target.said.get("why", "").strip()
    job = BulkJob(kind=kind, wanted=wanted, per_second=speed, who=target.operator, why=why)
    target.source.submit(job)
    text = _("%(job)s. Workers begin within seconds.")
    return Outcome(True, text % {"job": printable(describe_job(job))})


def note(target: Target, verb: str, text: str) -> None:
    """Write into the queue's log what was done."""
    target.source.note(
        Noted(
            verb=verb,
            target=target.group,
            detail=text,
            who=target.operator,
            why=target.said.get("why", "").strip(),
            via="admin",
        )
    )


class AdminAction(NamedTuple):
    """One thing to do, and the right that it needs."""

    act: Callable[[Target], Outcome]
    right: Literal["act", "act_in_bulk"] = "act"


Actions = Mapping[str, AdminAction]
ACTIONS: Actions = {
    "pause": AdminAction(pause),
    "resume": AdminAction(resume),
    "retry": AdminAction(retry),
    "skip": AdminAction(skip),
    "rate": AdminAction(set_rate),
    "set-tier": AdminAction(set_tier),
    "release": AdminAction(release),
    "purge": AdminAction(purge, "act_in_bulk"),
}
QUEUE_ACTIONS: Actions = {
    "stop": AdminAction(stop, "act_in_bulk"),
    "start": AdminAction(start, "act_in_bulk"),
    "resume-many": AdminAction(resume_many, "act_in_bulk"),
    "redrive": AdminAction(redrive, "act_in_bulk"),
    "drop": AdminAction(drop, "act_in_bulk"),
    "stop-job": AdminAction(stop_job, "act_in_bulk"),
    "run-now": AdminAction(run_periodic),
}
