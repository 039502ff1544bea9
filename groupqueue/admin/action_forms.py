"""Parse the admin's action forms and map them to the functions in `groupqueue.actions`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple
from urllib.parse import parse_qsl, unquote

from django.utils.translation import gettext as _

from groupqueue.actions import bulk, groups, queues, scheduling
from groupqueue.actions.base import ActionContext, ActionResult
from groupqueue.admin.filters import parse_dead_letter_filter
from groupqueue.core.inspection.details import LetterFilter
from groupqueue.core.operations.bulk_jobs import JobKind
from groupqueue.core.operations.halted_groups import HaltFilter
from groupqueue.exceptions import InvalidArgument

MAX_INTEGER_DIGITS = 18


@dataclass(frozen=True, slots=True)
class ActionForm:
    """The data posted by an action button. Reading an invalid field raises InvalidArgument."""

    data: Mapping[str, str]

    @property
    def group(self) -> str:
        """The group name."""
        return unquote(self.data.get("group", ""))

    @property
    def message_id(self) -> str:
        """The id of the group's first message when the page was rendered."""
        return unquote(self.data.get("message", ""), errors="surrogateescape")

    @property
    def token(self) -> int | None:
        """The fencing token of the group's lease when the page was rendered."""
        return self.get_int("token") if "token" in self.data else None

    @property
    def per_second(self) -> float | None:
        """The rate limit for a bulk job."""
        text = self.get_text("per_second")
        try:
            return float(text) if text else None
        except ValueError:
            raise InvalidArgument(
                _("The rate per second must be a number, got %r.") % text
            ) from None

    def get_text(self, name: str) -> str:
        """Return a field without surrounding whitespace."""
        return self.data.get(name, "").strip()

    def get_int(self, name: str) -> int:
        """Return a required, non-negative integer field."""
        text = self.get_text(name)
        if not text.isdecimal() or len(text) > MAX_INTEGER_DIGITS:
            message = _("The %(name)s must be a non-negative integer, got %(value)r.")
            raise InvalidArgument(message % {"name": name, "value": text})
        return int(text)

    def get_selection(self, kind: JobKind) -> HaltFilter | LetterFilter:
        """Return a bulk job's filter, which is URL-encoded to preserve control characters."""
        if "wanted" not in self.data:
            raise InvalidArgument(_("The form has no selection. Reload the page and try again."))
        params = dict(parse_qsl(self.data["wanted"], keep_blank_values=True))
        if kind == "resume":
            return HaltFilter(topic=params.get("topic"), error_kind=params.get("error_kind"))
        return parse_dead_letter_filter(params)


class AdminAction(NamedTuple):
    """An action and the permission that it requires."""

    run: Callable[[ActionContext, ActionForm], ActionResult]
    permission: Literal["act", "act_in_bulk"] = "act"
    follows_message: bool = False
    """Whether the group page then shows the status of the group's first message."""


def _reason_with_user(context: ActionContext) -> str:
    author = _("by %(operator)s") % {"operator": context.user}
    return f"{context.reason} ({author})" if context.reason else author


def _job_action(kind: JobKind) -> AdminAction:
    def submit(context: ActionContext, form: ActionForm) -> ActionResult:
        return bulk.submit_job(context, kind, form.get_selection(kind), per_second=form.per_second)

    return AdminAction(submit, "act_in_bulk")


Actions = Mapping[str, AdminAction]
GROUP_ACTIONS: Actions = {
    "pause": AdminAction(
        lambda context, form: groups.pause(context, form.group, _reason_with_user(context))
    ),
    "resume": AdminAction(
        lambda context, form: groups.resume(context, form.group), follows_message=True
    ),
    "retry": AdminAction(
        lambda context, form: groups.retry(context, form.group), follows_message=True
    ),
    "skip": AdminAction(lambda context, form: groups.skip(context, form.group, form.message_id)),
    "rate": AdminAction(
        lambda context, form: queues.set_rate(
            context, form.get_text("rate") or "default", form.group
        )
    ),
    "set-tier": AdminAction(
        lambda context, form: groups.set_tier(context, form.group, form.get_int("tier"))
    ),
    "release": AdminAction(
        lambda context, form: groups.release(context, form.group, form.token), follows_message=True
    ),
    "purge": AdminAction(lambda context, form: groups.purge(context, form.group), "act_in_bulk"),
}
QUEUE_ACTIONS: Actions = {
    "stop": AdminAction(
        lambda context, _form: queues.stop(context, _reason_with_user(context)), "act_in_bulk"
    ),
    "start": AdminAction(lambda context, _form: queues.start(context), "act_in_bulk"),
    "resume-many": _job_action("resume"),
    "redrive": _job_action("redrive"),
    "drop": _job_action("drop"),
    "stop-job": AdminAction(
        lambda context, form: bulk.stop_job(context, form.get_text("job")), "act_in_bulk"
    ),
    "run-now": AdminAction(
        lambda context, form: scheduling.run_periodic(context, form.data.get("topic", ""))
    ),
}
