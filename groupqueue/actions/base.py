"""The context and result of an operator action, and its audit log entry."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from django.utils.translation import gettext as _

from groupqueue.core.operations.audit_log import Action, record_action
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue

if TYPE_CHECKING:
    from groupqueue.reports.effects import Confirmation, Effect


@dataclass(frozen=True, slots=True)
class ActionResult:
    """The result of an operator action.

    Attributes:
        outcome: "ok", "interrupted", or a code that says why nothing changed. Appears in JSON
            output.
        text: A description for the operator, with control characters escaped.
        data: The fields for JSON output.
        warnings: Caveats to show after the text.
    """

    outcome: str
    text: str
    data: Mapping[str, Any] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()

    @property
    def succeeded(self) -> bool:
        """Whether the action completed."""
        return self.outcome == "ok"

    def with_warning(self, warning: str) -> ActionResult:
        """Return a copy with an additional warning."""
        return replace(self, warnings=(*self.warnings, printable(warning)))


@dataclass(frozen=True, slots=True, kw_only=True)
class ActionContext:
    """The queue that an action applies to, and the details for its audit log entry.

    Attributes:
        queue: The queue to change.
        name: The name of the subcommand or admin action.
        user: The operator's username.
        source: The interface that was used, such as "admin".
        reason: The reason that the operator gave, if any.
    """

    queue: Queue
    name: str
    user: str
    source: str
    reason: str = ""

    def record(
        self,
        result: ActionResult,
        target: str = "",
        *,
        count: int | None = None,
        groups: Collection[str] = (),
        message_ids: Collection[str] = (),
    ) -> ActionResult:
        """Write a result to the audit log, unless the action changed nothing.

        Args:
            result: The result of the action.
            target: The group, message or job that was changed, if there was only one.
            count: The number of messages, groups or dead letters affected.
            groups: The affected groups, whose logs include the entry even if it has another target.
            message_ids: The affected messages, unless the target or the result's text names them.

        Returns:
            The result. If the log can't be written, the change has still been made, so the error
            is added as a warning instead of being raised.
        """
        if result.outcome not in ("ok", "interrupted"):
            return result
        detail = " ".join((result.text, *result.warnings))
        entry = Action(
            action=self.name,
            target=target,
            detail=detail,
            count=count,
            user=self.user,
            reason=self.reason,
            source=self.source,
        )
        try:
            self.queue.perform(record_action(self.queue.prefix, entry, groups, message_ids))
        except GroupQueueError as error:
            return result.with_warning(
                _("The change was made but not recorded in the audit log: %s") % error
            )
        return result


def refuse_changed(effect: Effect, shown: Confirmation | None) -> ActionResult | None:
    """Return a refusal, unless an action still has the effect that the operator saw."""
    if shown is None or effect.was_shown(shown):
        return None
    text = _(
        "Nothing was changed, because the group is no longer as it was shown. Check what the"
        " action would do now, and try again."
    )
    if replace(effect, undone=()).was_shown(shown):
        text = _(
            "Nothing was changed, because an earlier step of the group is a dead letter. To"
            " continue without that step, try again."
        )
    return ActionResult("changed", text)


def make_result(outcome: str, template: str, /, **data: Any) -> ActionResult:
    """Build an `ActionResult` whose text is `template` formatted with `data`."""
    return ActionResult(outcome, printable(template % data), data)
