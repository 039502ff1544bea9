"""Which pages does the admin have for a queue?"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from groupqueue.admin.components import Block
from groupqueue.admin.context import Visit
from groupqueue.admin.pages import (
    audit_log,
    dashboard,
    dead_letters,
    errors,
    group_detail,
    group_list,
    jobs,
    overview,
    periodic,
    scheduled,
    search,
    workers,
)


class Page(NamedTuple):
    """One page of a queue."""

    label: str | Promise
    blocks: Callable[[Visit], Sequence[Block]]
    """Reads what there is to show; raises GroupQueueError when the queue cannot be read."""
    needs: str = ""
    """What its address must name; such a page has no tab, and is called after it."""
    document: Callable[[Visit], dict[str, Any]] | None = None
    """Returns the same facts for `format=json`."""
    refresh_seconds: int = 5


OVERVIEW, NOW, SEARCH = "overview", "now", "find"
PAGES: Mapping[str, Page] = {
    OVERVIEW: Page(_("All queues"), overview.blocks),
    NOW: Page(_("Now"), dashboard.blocks),
    "errors": Page(_("Errors"), errors.blocks),
    "groups": Page(_("Groups"), group_list.blocks),
    "dead": Page(_("Dead letters"), dead_letters.blocks),
    "scheduled": Page(_("Scheduled"), scheduled.blocks),
    "periodic": Page(_("Periodic"), periodic.blocks),
    "workers": Page(_("Workers"), workers.blocks),
    "jobs": Page(_("Jobs"), jobs.blocks, refresh_seconds=2),
    "log": Page(_("Log"), audit_log.blocks),
    SEARCH: Page(_("Search for"), search.blocks, "text"),
    "group": Page(_("Group"), group_detail.blocks, "group", group_detail.document),
    "letter": Page(_("Dead letter"), dead_letters.letter_blocks, "entry"),
}
