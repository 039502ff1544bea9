"""Apply `SHOW_ERRORS`: hide exception text from users who aren't allowed to see payloads."""

from __future__ import annotations

import dataclasses
import logging
import re
from collections.abc import Mapping
from typing import Any, TypeVar, cast

from django.core.exceptions import PermissionDenied
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin.request_state import PageContext, Permissions
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.operations.audit_log import Action
from groupqueue.core.operations.halted_group_search import HaltFilter
from groupqueue.core.retries import LIMIT_REASONS
from groupqueue.outbox.listing import OutboxRow
from groupqueue.queues import PartialQueue

T = TypeVar("T")

log = logging.getLogger("groupqueue")

_ERROR_FIELDS = frozenset({"error", "error_kind", "last_error", "traceback"})
# These reasons are safe to show. Other reasons may contain the text of a `Reject` exception.
_BUILT_IN_REASONS = frozenset({
    "", "codec", "corrupt", "group", "outage", "payload", "poison", "rejected", "skipped",
    "timeout", *LIMIT_REASONS,
})  # fmt: skip
# Audit log entries for these actions include the filter, which may contain exception text.
_BULK_ACTIONS = ("resume", "resume-many", "redrive", "drop", "export")
_EXCEPTION_CLASS = re.compile(r"[A-Z]\w*: ", re.ASCII)
_DEDUP_KEY = re.compile(r"(?<=\Adedup key ).*(?= was already used by message )", re.DOTALL)


def should_redact(queue: str, permissions: Permissions) -> bool:
    """Return whether a queue's exception text must be hidden from the user."""
    config = conf.get_config(queue)
    sees_payloads = permissions.see_payloads and config.show_payloads is True
    return config.show_errors is not True and not sees_payloads


def reject_error_filters(queue: str, permissions: Permissions, params: Mapping[str, str]) -> None:
    """Raise PermissionDenied if a filter could be used to guess redacted exception text."""
    is_by_text = params.get("error", "").strip() or params.get("error_kind")
    is_by_reason = params.get("reason", "").strip() not in _BUILT_IN_REASONS
    if (is_by_text or is_by_reason) and should_redact(queue, permissions):
        raise PermissionDenied("Filtering by error text requires access to payloads.")


def redact(context: PageContext, value: T) -> T:
    """Redact data that was read from the database instead of through the page's queue."""
    queue = context.queue
    return cast("T", queue._redact(value)) if isinstance(queue, RedactingQueue) else value


class RedactingQueue(PartialQueue):
    """A queue that redacts exception text from all results before they reach a view."""

    def run(self, flow: Flow[T]) -> T:
        """Run an operation and redact its result."""
        return cast("T", self._redact(super().run(flow)))

    def _redact(self, value: Any) -> Any:
        if isinstance(value, str | int | float | StoredMessage):
            return value
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            names = [field.name for field in dataclasses.fields(value) if field.init]
            fields = {name: self._redact_field(value, name) for name in names}
            return dataclasses.replace(value, **fields)
        if hasattr(value, "_fields"):
            return value._make(self._redact_field(value, name) for name in value._fields)
        if type(value) is dict:
            return {key: self._redact(item) for key, item in value.items()}
        return type(value)(map(self._redact, value)) if type(value) in (list, tuple) else value

    def _redact_field(self, owner: Any, name: str) -> Any:
        value = getattr(owner, name)
        if not (value and isinstance(value, str)):
            return self._redact(value)
        match owner, name:
            case Explanation(group=view), "reason":
                reason = self._redact_field(view, "held_reason")
                return value.replace(view.held_reason, reason)
            case (GroupView(state="halted"), "held_reason") | (
                DeadLetter() | HaltFilter() | DeadLetterFilter(),
                "reason",
            ):
                is_sensitive = value not in _BUILT_IN_REASONS
            case OutboxRow(), "rejection":
                text, has_key = _DEDUP_KEY.subn(lambda _match: _("(hidden)"), value)
                return text if has_key else self._redact_text(value, keep_class=False)
            case Action(action=action), "detail":
                is_sensitive = action in _BULK_ACTIONS and "'" in value
            case _:
                is_sensitive = name in _ERROR_FIELDS
        if not is_sensitive:
            return value
        return self._redact_text(value, keep_class=name in ("error", "error_kind", "last_error"))

    def _redact_text(self, text: str, *, keep_class: bool) -> str:
        if callable(show := conf.get_config(self.name).show_errors):
            try:
                if isinstance(redacted := show(text), str) and redacted.strip():
                    return redacted
            except Exception:
                log.exception("SHOW_ERRORS raised an exception; hiding the error")
        match = _EXCEPTION_CLASS.match(text) if keep_class else None
        return (match[0] if match else "") + _("(hidden)")
