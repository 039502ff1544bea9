"""Per-request state passed to admin pages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from groupqueue.admin import formatting
from groupqueue.admin.formatting import Cell
from groupqueue.core.display_names import abbreviate_ungrouped
from groupqueue.core.inspection.totals import Totals
from groupqueue.queues import PartialQueue


@dataclass(frozen=True, slots=True, kw_only=True)
class Permissions:
    """The permissions that a user has in addition to the view permission."""

    see_payloads: bool = False
    act: bool = False
    """Whether the user can act on individual groups."""
    act_in_bulk: bool = False
    """Whether the user can run bulk actions, stop queues and delete messages."""
    edit_payloads: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PageContext:
    """The queue, query parameters and permissions that a page is rendered with."""

    queue_name: str
    params: Mapping[str, str]
    """The query parameters, except `queue` and `part`."""
    permissions: Permissions
    url: Callable[..., str]
    """`url(page, **params)` returns the URL of another page of this queue."""
    for_queue: Callable[[str], PageContext]
    """Returns the context for another queue in the same request."""
    queue: PartialQueue
    """The queue, configured to time out quickly and skip unavailable shards."""
    draft: Mapping[str, str] = field(default_factory=dict)
    """The submitted data, if a form is being reviewed or redisplayed."""
    totals: list[Totals] = field(default_factory=list)
    """The queue's totals, if the page has read them. The tabs then don't read them again."""

    def group_cell(self, group: str, message_id: str = "") -> Cell:
        """Return a cell that links to a group's page. Pass `message_id` if the row shows it."""
        if abbreviate_ungrouped(group, message_id):
            return formatting.plain("") if message_id else self.message_cell(group, group)
        return formatting.identifier(group, link=group and self.url("group", group=group))

    def topic_cell(self, name: str) -> Cell:
        """Return a cell that links to the page of a topic or task."""
        return replace(formatting.plain(name), link=name and self.url("topic", topic=name))

    def message_cell(self, message_id: str, group: str, entry: str = "") -> Cell:
        """Return a cell that links to a message's page. `entry` is that of a dead letter."""
        params = {"id": message_id, "group": group, "entry": entry}
        link = self.url("message", **{name: value for name, value in params.items() if value})
        if not message_id.isalnum():  # A corrupt id may not survive the trip through a URL.
            link = entry and self.url("letter", entry=entry)
        return formatting.message_id(message_id, link=link)

    def get_int(self, name: str, default: int, *, maximum: int) -> int:
        """Return an integer query parameter, or `default` if it is missing or invalid."""
        digits = self.params.get(name, "").strip()
        return min(int(digits), maximum) if digits.isdecimal() and len(digits) < 10 else default
