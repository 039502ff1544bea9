"""The registry of admin pages."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from groupqueue.actions.base import ActionContext
from groupqueue.admin.components import Block
from groupqueue.admin.pages import (
    all_queues,
    audit_log,
    bulk_jobs,
    dead_letters,
    edit_payload,
    error_summary,
    group_detail,
    group_list,
    message_detail,
    outbox,
    payload_matches,
    periodic,
    queue_dashboard,
    runs,
    scheduled,
    search_results,
    topic_detail,
    workers,
)
from groupqueue.admin.request_state import PageContext


class Page(NamedTuple):
    """The definition of an admin page."""

    label: str | Promise
    get_blocks: Callable[[PageContext], Sequence[Block]]
    """Builds the page's content. Raises GroupQueueError if the queue can't be read."""
    required_param: str = ""
    """The name of a required query parameter. If set, the parameter's value is shown in the title
    and the page has no navigation tab."""
    get_json: Callable[[PageContext], dict[str, Any]] | None = None
    """Returns the page's data for `format=json`."""
    refresh_seconds: int = 5
    """How often the page refreshes itself, or 0 for never."""
    export: Callable[[PageContext, ActionContext], Iterator[str]] | None = None
    """Returns the lines of the download for `format=jsonl`."""


OVERVIEW = "overview"
DASHBOARD = "now"
SEARCH = "find"
# The keys are the page names that `PageContext.url()` takes. Tabs appear in this order.
PAGES: Mapping[str, Page] = {
    OVERVIEW: Page(_("All queues"), all_queues.get_blocks),
    DASHBOARD: Page(_("Dashboard"), queue_dashboard.get_blocks),
    "runs": Page(_("Runs"), runs.get_blocks, refresh_seconds=0),
    "errors": Page(_("Errors"), error_summary.get_blocks),
    "groups": Page(_("Groups"), group_list.get_blocks),
    "dead": Page(_("Dead letters"), dead_letters.get_blocks, export=dead_letters.export),
    "scheduled": Page(_("Scheduled"), scheduled.get_blocks),
    "periodic": Page(_("Periodic"), periodic.get_blocks),
    "outbox": Page(_("Outbox"), outbox.get_blocks),
    "workers": Page(_("Workers"), workers.get_blocks),
    "jobs": Page(_("Bulk actions"), bulk_jobs.get_blocks, refresh_seconds=2),
    "log": Page(_("Audit log"), audit_log.get_blocks),
    SEARCH: Page(_("Search for"), search_results.get_blocks, "text", refresh_seconds=0),
    "payloads": Page(
        _("Search payloads for"), payload_matches.get_blocks, "text", refresh_seconds=0
    ),
    "group": Page(_("Group"), group_detail.get_blocks, "group", group_detail.get_json),
    "topic": Page(_("Task or topic"), topic_detail.get_blocks, "topic"),
    "edit": Page(_("Edit payload in group"), edit_payload.get_blocks, "group", refresh_seconds=0),
    "message": Page(_("Message"), message_detail.get_blocks, "id"),
    "letter": Page(_("Dead letter"), message_detail.get_blocks, "entry"),
}
