"""Parse the admin's action forms and map them to the functions in `groupqueue.actions`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple
from urllib.parse import parse_qsl, unquote

from django import forms
from django.core.exceptions import ValidationError
from django.utils.translation import gettext as _

from groupqueue.actions import (
    bulk,
    cancellation,
    edit_payload,
    groups,
    open_redrives,
    outbox,
    queues,
    reruns,
    scheduled_messages,
    topics,
)
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.actions.unfinished_jobs import (
    read_arrival_change,
    read_group_change,
    read_rate_change,
    read_removal_change,
)
from groupqueue.admin.filter_params import parse_cutoff, parse_dead_letter_filter, parse_halt_filter
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.operations.bulk_jobs import Change, JobKind
from groupqueue.core.operations.dead_steps import MAX_CHECKED, describe_orphans
from groupqueue.core.operations.redrive_guard import is_explicit
from groupqueue.exceptions import InvalidArgument
from groupqueue.queues import Queue
from groupqueue.reports import later_steps
from groupqueue.reports.effects import (
    Confirmation,
    Effect,
    GroupEffects,
    read_arrival,
    read_removal,
)
from groupqueue.reports.message_details import MessageDetails, find_message

MAX_INTEGER_DIGITS = 18
MAX_LOOKUP_CALLS = 30


@dataclass(frozen=True, slots=True)
class ActionForm:
    """The data posted by an action button. Reading an invalid field raises InvalidArgument.

    Apart from the properties below, several actions use these fields:

    - `why`: The reason for the audit log.
    - `wanted`: A bulk job's filter, as a query string.
    - `request`: The button's `nonce`.
    - `back`: The name of the page to return to. A message's page adds `back_id` and `back_group`.

    Buttons percent-encode names, because browsers alter control characters in form values.
    """

    data: Mapping[str, str]

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self.data.get("queue", "")

    @property
    def group(self) -> str:
        """The group name."""
        return unquote(self.data.get("group", ""))

    @property
    def topic(self) -> str:
        """The topic, or a task's dotted path."""
        return unquote(self.get_required("topic"))

    @property
    def message_id(self) -> str:
        """The id of the group's first message when the page was rendered."""
        return unquote(self.data.get("message", ""), errors="surrogateescape")

    @property
    def shown(self) -> Confirmation | None:
        """What the user has confirmed, if the page stated an effect."""
        text = self.get_text("shown")
        return Confirmation.decode(text) if text else None

    @property
    def token(self) -> int:
        """The fencing token of the group's lease when the page was rendered."""
        return self.get_int("token")

    @property
    def per_second(self) -> float | None:
        """The rate limit for a bulk job."""
        text = self.get_text("per_second")
        try:
            return float(text) if text else None
        except ValueError:
            raise InvalidArgument(
                _("“Maximum per second” must be a number, got %r.") % text
            ) from None

    def get_text(self, name: str) -> str:
        """Return the value of a field, stripped of surrounding whitespace."""
        return self.data.get(name, "").strip()

    def get_required(self, name: str) -> str:
        """Return the value of a required field. If it is empty, reject the form as outdated."""
        if not (text := self.get_text(name)):
            raise _outdated_form()
        return text

    def get_int(self, name: str) -> int:
        """Return a required, non-negative integer field."""
        text = self.get_text(name)
        if not text.isdecimal() or len(text) > MAX_INTEGER_DIGITS:
            message = _("The “%(name)s” field must be a non-negative integer, got %(value)r.")
            raise InvalidArgument(message % {"name": name, "value": text})
        return int(text)

    def get_selection(self, kind: JobKind) -> HaltFilter | DeadLetterFilter:
        """Return the filter for a bulk job.

        The filter is posted as a URL-encoded string, so that control characters are preserved.
        """
        params = dict(parse_qsl(self.get_required("wanted"), keep_blank_values=True))
        if kind == "resume":
            return parse_halt_filter(params)
        # Without a list of entries or a cutoff, the job would include dead letters that were added
        # after the user loaded the page.
        if not any(params.get(name) for name in ("entry", "upto", "before")):
            raise _outdated_form()
        return parse_dead_letter_filter(params)


class AdminAction(NamedTuple):
    """An action and the permission that it requires."""

    run: Callable[[ActionContext, ActionForm], ActionResult]
    permission: Literal["act", "act_in_bulk", "edit_payloads"] = "act"
    """The field of `Permissions` that must be true."""
    follows_message: bool = False
    """Whether to show the page of the retried or new message after the action."""
    links_message: bool = True
    """Whether to link the id in the action's result to a message's page. False for a job's id."""
    read_effect: Callable[[Queue, ActionForm], Effect] | None = None
    """Reads what the action would do now, to compare it with the form's `shown` field."""
    read_change: Callable[[Queue, ActionForm], Change | None] | None = None
    """Reads which messages the action would release, in case a job is still cancelling them."""


def _outdated_form() -> InvalidArgument:
    return InvalidArgument(
        _("The form doesn't specify which items to act on. Reload the page and try again.")
    )


def _edit(context: ActionContext, form: ActionForm) -> ActionResult:
    text = form.get_text("payload")
    digest = form.get_required("digest")
    return edit_payload.edit(context, form.group, text, message_id=form.message_id, digest=digest)


def _reschedule(context: ActionContext, form: ActionForm) -> ActionResult:
    message_id = form.get_required("id")
    delay = form.get_text("delay")
    if delay:  # A delay takes precedence, because the form's due time is prefilled.
        is_bare_number = delay.replace(".", "", 1).isdecimal()
        duration = f"{delay}s" if is_bare_number else delay
        return scheduled_messages.reschedule(context, message_id, delay=duration, eta=None)
    try:
        eta = forms.DateTimeField().clean(form.get_text("eta"))
    except ValidationError as error:
        raise InvalidArgument(_("The due time is invalid. %s") % error.messages[0]) from None
    return scheduled_messages.reschedule(context, message_id, delay=None, eta=eta)


def _run_again(context: ActionContext, form: ActionForm) -> ActionResult:
    return reruns.run_again(
        context,
        form.get_required("id"),
        group=unquote(form.get_text("back_group")),
        request_id=form.get_required("request"),
    )


def _reason_with_user(context: ActionContext) -> str:
    author = _("by %(operator)s") % {"operator": context.user}
    return f"{context.reason} ({author})" if context.reason else author


def _job_action(kind: JobKind) -> AdminAction:
    def submit(context: ActionContext, form: ActionForm) -> ActionResult:
        count = form.get_int("count") if form.get_text("count") else None
        selection = form.get_selection(kind)
        if kind == "drop" and isinstance(selection, DeadLetterFilter):
            if form.get_text("stop"):
                return open_redrives.stop(context, form.get_required("redrives").split())
            if refusal := _refuse_unseen_redrive(context.queue, selection, form):
                return refusal
        per_second = form.per_second
        if kind == "redrive" and isinstance(selection, DeadLetterFilter) and selection.entries:
            listed = len(set(selection.entries))
            if len(context.queue.dead_letters(selection, limit=listed).letters) < listed:
                text = _("Nothing was redriven, because some of these dead letters are gone.")
                return ActionResult("changed", text)
        warning = ""
        if isinstance(selection, DeadLetterFilter):
            warning = _warn_about_job(context.queue, kind, selection)
        if warning and form.shown and not form.shown.has_undone:
            text = _(
                "Nothing was changed, because later steps could then run without an earlier one."
                " To see the details and continue anyway, try again."
            )
            return ActionResult("changed", text, {"is_unconfirmed": True})
        result = bulk.submit_job(context, kind, selection, per_second=per_second, count=count)
        return result.with_warning(warning) if warning else result

    return AdminAction(submit, "act_in_bulk", links_message=False)


def _refuse_unseen_redrive(
    queue: Queue, selection: DeadLetterFilter, form: ActionForm
) -> ActionResult | None:
    """Refuse a deletion if a job that its dialog didn't name is redriving the same dead letters."""
    if not form.shown:
        return None
    overlap = open_redrives.sample_overlap(queue, selection)
    shown_ids = form.get_text("redrives").split()
    if all(job.id in shown_ids for job in overlap.jobs):
        return None
    advice = _("To stop the redrive or to let it finish first, choose Delete again.")
    text = " ".join((_("Nothing was deleted."), *overlap.describe(), advice))
    return ActionResult("changed", text, {"is_unconfirmed": True})


def _warn_about_job(queue: Queue, kind: JobKind, selection: DeadLetterFilter) -> str:
    """Return the warning for a redrive or deletion, which its page may have missed."""
    steps = later_steps.read_steps(
        queue,
        selection,
        max_scanned=MAX_CHECKED,
        only_passing=kind == "redrive",
        only_waiting=kind == "drop",
    )
    if kind == "drop":
        return later_steps.warn_about_drop(steps, is_submitted=True, queue=queue.name)
    orphans = later_steps.find_orphans(queue, steps, is_explicit=is_explicit(selection))
    return describe_orphans(orphans)


def _topic_job_action(kind: JobKind) -> AdminAction:
    def submit(context: ActionContext, form: ActionForm) -> ActionResult:
        before = form.get_text("before") if kind == "cancel" else ""
        until = parse_cutoff(before) if before else None
        per_second = form.per_second
        if kind == "cancel" and form.get_text("pause"):
            return topics.pause_and_cancel(context, form.topic, per_second=per_second, until=until)
        return topics.submit_job(context, kind, form.topic, per_second=per_second, until=until)

    return AdminAction(submit, "act_in_bulk")


def _read_start(queue: Queue, form: ActionForm) -> Effect:
    return GroupEffects(queue, form.group).start()


def _read_skip(queue: Queue, form: ActionForm) -> Effect:
    return GroupEffects(queue, form.group).removal_of_first()


def _read_cancellation(queue: Queue, form: ActionForm) -> Effect:
    return read_removal(queue, _find_message(queue, form))


def _read_arrival(queue: Queue, form: ActionForm) -> Effect:
    return read_arrival(queue, _find_message(queue, form))


def _read_group_change(queue: Queue, form: ActionForm) -> Change:
    return read_group_change(queue, form.group)


def _read_arrival_change(queue: Queue, form: ActionForm) -> Change:
    return read_arrival_change(queue, _find_message(queue, form))


def _read_removal_change(queue: Queue, form: ActionForm) -> Change | None:
    return read_removal_change(queue, _find_message(queue, form))


def _find_message(queue: Queue, form: ActionForm) -> MessageDetails:
    group = form.group or unquote(form.get_text("back_group"))
    message_id = form.get_required("id")
    return find_message(queue.partial(), message_id, group=group, max_calls=MAX_LOOKUP_CALLS)


Actions = Mapping[str, AdminAction]
GROUP_ACTIONS: Actions = {
    "pause": AdminAction(
        lambda context, form: groups.pause(context, form.group, _reason_with_user(context))
    ),
    "resume": AdminAction(
        lambda context, form: groups.resume(context, form.group),
        read_effect=_read_start,
        read_change=_read_group_change,
    ),
    "retry": AdminAction(
        lambda context, form: groups.retry(context, form.group, form.message_id),
        follows_message=True,
        read_effect=_read_start,
        read_change=_read_group_change,
    ),
    "edit": AdminAction(
        _edit, "edit_payloads", follows_message=True, read_change=_read_group_change
    ),
    "skip": AdminAction(
        lambda context, form: groups.skip(context, form.group, form.message_id),
        read_effect=_read_skip,
        read_change=_read_group_change,
    ),
    "rate": AdminAction(
        lambda context, form: queues.set_rate(
            context, form.get_text("rate") or "default", form.group
        ),
        read_change=lambda queue, form: read_rate_change(queue, form.group),
    ),
    "set-tier": AdminAction(
        lambda context, form: groups.set_tier(context, form.group, form.get_int("tier"))
    ),
    "release": AdminAction(
        lambda context, form: groups.release(context, form.group, form.token),
        read_effect=lambda queue, form: GroupEffects(queue, form.group).release(),
        read_change=_read_group_change,
    ),
    "purge": AdminAction(
        lambda context, form: groups.purge(context, form.group, form.get_required("upto")),
        "act_in_bulk",
    ),
}
QUEUE_ACTIONS: Actions = {
    "stop": AdminAction(
        lambda context, _form: queues.stop(context, _reason_with_user(context)), "act_in_bulk"
    ),
    "start": AdminAction(
        lambda context, _form: queues.start(context),
        "act_in_bulk",
        read_change=lambda _queue, _form: Change("start"),
    ),
    "pause-topic": AdminAction(
        lambda context, form: topics.pause(context, form.topic), "act_in_bulk"
    ),
    "resume-topic": AdminAction(
        lambda context, form: topics.resume(context, form.topic),
        "act_in_bulk",
        read_change=lambda _queue, form: Change("release", [form.topic]),
    ),
    "retry-topic": _topic_job_action("retry"),
    "cancel-topic": _topic_job_action("cancel"),
    "resume-many": _job_action("resume"),
    "redrive": _job_action("redrive"),
    "drop": _job_action("drop"),
    "stop-job": AdminAction(
        lambda context, form: bulk.stop_job(context, form.get_text("job")),
        "act_in_bulk",
        links_message=False,
    ),
    "outbox-retry": AdminAction(
        lambda context, form: outbox.retry(context, form.get_required("ids").split())
    ),
    "outbox-delete": AdminAction(
        lambda context, form: outbox.delete(
            context, form.get_required("ids").split(), form.get_required("state")
        ),
        "act_in_bulk",
    ),
    "reschedule": AdminAction(
        _reschedule, read_effect=_read_arrival, read_change=_read_arrival_change
    ),
    "cancel": AdminAction(
        lambda context, form: cancellation.cancel(context, form.get_required("id"), form.group),
        "act_in_bulk",
        read_effect=_read_cancellation,
        read_change=_read_removal_change,
    ),
    "run-again": AdminAction(
        _run_again, "act_in_bulk", follows_message=True, read_effect=_read_arrival
    ),
    "run-now": AdminAction(
        lambda context, form: scheduled_messages.run_periodic(context, form.data.get("topic", "")),
    ),
}
