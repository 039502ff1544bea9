"""Apply `SHOW_ERRORS`: hide exception text from users who aren't allowed to see payloads.

An exception can quote a payload, as in "KeyError: ann@example.com". Pages don't hide such text
themselves. They read through a `RedactingQueue`, which copies each result and replaces the
sensitive fields of the records in it, giving "KeyError: (hidden)".

A field is recognised by its name and its record's type. So a new field that holds exception text
must be a string with a name in `_ERROR_FIELDS`, or have a case in `_redact_field()`. Strings that
are items of a list, tuple or dict are never redacted.

A filter such as "error contains ann" would reveal the text through its matches, so
`reject_error_filters()` forbids such filters.
"""

from __future__ import annotations

import dataclasses
import logging
import re
from collections.abc import Mapping
from typing import Any, TypeVar, cast

from django.core.exceptions import PermissionDenied
from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin.permissions import Permissions
from groupqueue.admin.request_state import PageContext
from groupqueue.core.calls import Flow
from groupqueue.core.identifiers import is_message_id
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter, get_cause_id
from groupqueue.core.inspection.error_kinds import TIMEOUT_CLASS
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.inspection.halted_group_finder import HaltFilter
from groupqueue.core.inspection.snapshot import GroupView
from groupqueue.core.inspection.stored_messages import StoredMessage
from groupqueue.core.operations.audit_log import Action
from groupqueue.core.operations.bulk_jobs import JobView
from groupqueue.core.operations.dead_steps import ORPHANS_TEXT
from groupqueue.core.operations.redrive_guard import LEFT_TEXT
from groupqueue.core.retries import LIMIT_REASONS
from groupqueue.outbox.row_inspector import OutboxRow
from groupqueue.queues import PartialQueue
from groupqueue.reports.glossary import REASONS

T = TypeVar("T")

log = logging.getLogger("groupqueue")

# Fields that may start with the exception's class, which stays visible.
_ERROR_FIELDS = frozenset({"error", "error_kind", "last_error"})
# These reasons are safe to show. Other reasons may contain the text of a `Reject` exception.
_BUILT_IN_REASONS = frozenset({"", *REASONS, *LIMIT_REASONS})
# Audit log entries for these actions include the filter, which may contain exception text.
_BULK_ACTIONS = ("resume", "resume-many", "redrive", "drop", "export")
_EXCEPTION_CLASS = re.compile(r"[A-Z]\w*: ", re.ASCII)
# Matches the key in the error for a reused dedup key. Keys are often built from payload data.
_DEDUP_KEY = re.compile(r"(?<=\Adedup key ).*(?= was already used by message )", re.DOTALL)


def should_redact(queue: str, permissions: Permissions) -> bool:
    """Return whether a queue's exception text must be hidden from the user."""
    config = conf.get_config(queue)
    # Compare with True, because either setting can also be a function that redacts.
    if config.show_errors is True:
        return False
    sees_full_payloads = permissions.see_payloads and config.show_payloads is True
    return not sees_full_payloads


def reject_error_filters(queue: str, permissions: Permissions, params: Mapping[str, str]) -> None:
    """Raise PermissionDenied if a filter could be used to guess redacted exception text."""
    # A blank `error` reveals nothing: it is either ignored, or rejected by the filter's class.
    is_by_text = params.get("error", "").strip() or reveals_text(params.get("error_kind") or None)
    is_by_reason = params.get("reason", "").strip() not in _BUILT_IN_REASONS
    if (is_by_text or is_by_reason) and should_redact(queue, permissions):
        raise PermissionDenied("Filtering by error text requires access to payloads.")


def reveals_text(error_kind: str | None) -> bool:
    """Return whether a filter's `error_kind` depends on exception text, unlike that of timeouts."""
    return error_kind not in (None, TIMEOUT_CLASS)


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
        """Return a copy of a result in which the records, at any depth, are redacted."""
        # A stored message has no exception text. SHOW_PAYLOADS applies to its content instead.
        if isinstance(value, str | int | float | StoredMessage):
            return value
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            # replace() only accepts the fields that __init__() takes.
            names = [field.name for field in dataclasses.fields(value) if field.init]
            fields = {name: self._redact_field(value, name) for name in names}
            return dataclasses.replace(value, **fields)
        if hasattr(value, "_fields"):  # A named tuple.
            return value._make(self._redact_field(value, name) for name in value._fields)
        # Match exact types, because the copy of a subclass such as Counter would lose its type.
        if type(value) is dict:
            return {key: self._redact(item) for key, item in value.items()}
        if type(value) in (list, tuple):
            items = [self._redact(item) for item in value]
            return items if isinstance(value, list) else tuple(items)
        return value

    def _redact_field(self, record: Any, name: str) -> Any:
        """Return the value that the user may see for one field of a record."""
        value = getattr(record, name)
        if not isinstance(value, str):
            return self._redact(value)
        if not value or (name == "error" and _has_built_in_error(record)):
            return value
        match record, name:
            case Explanation(group=group), "reason":
                # This is groupqueue's own sentence, but it may quote why the group was halted.
                visible_reason = self._redact_field(group, "held_reason")
                return value.replace(group.held_reason, visible_reason)
            case GroupView(state="halted"), "held_reason":
                # The reason for a pause is written by an operator, so it stays visible.
                is_sensitive = value not in _BUILT_IN_REASONS
            case DeadLetter() | HaltFilter() | DeadLetterFilter(), "reason":
                # The filters are those of bulk jobs, which other users may have submitted.
                is_sensitive = value not in _BUILT_IN_REASONS
            case HaltFilter(), "error_kind":
                is_sensitive = reveals_text(value)
            case OutboxRow(), "rejection":
                if _DEDUP_KEY.search(value):  # The rest of this error is safe to show.
                    return _DEDUP_KEY.sub(lambda _match: _("(hidden)"), value)
                is_sensitive = True
            case Action(action=action), "detail":
                # describe_filter() formats text with repr(), so a detail without a single quote
                # contains no text from the filter.
                is_sensitive = action in _BULK_ACTIONS and "'" in value
            case _:
                is_sensitive = name in _ERROR_FIELDS or name == "traceback"
        if not is_sensitive:
            return value
        return self._redact_text(value, keep_class=name in _ERROR_FIELDS)

    def _redact_text(self, text: str, *, keep_class: bool) -> str:
        """Apply the SHOW_ERRORS function. Hide the text if there is none, or it returns no text."""
        show_errors = conf.get_config(self.name).show_errors
        if callable(show_errors):
            try:
                redacted = show_errors(text)
                if isinstance(redacted, str) and redacted.strip():
                    return redacted
            except Exception:
                log.exception("SHOW_ERRORS raised an exception; hiding the error")
        class_prefix = _EXCEPTION_CLASS.match(text)
        if keep_class and class_prefix:
            return class_prefix.group() + _("(hidden)")
        return _("(hidden)")


def _has_built_in_error(record: object) -> bool:
    """Return whether a record's `error` is about the order of steps, and quotes no exception."""
    if isinstance(record, DeadLetter):
        return is_message_id(get_cause_id(record))
    return isinstance(record, JobView) and record.error.startswith((LEFT_TEXT, ORPHANS_TEXT))
