"""Per-request state passed to admin pages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from groupqueue.admin import formatting
from groupqueue.admin.formatting import Cell
from groupqueue.admin.permissions import Permissions
from groupqueue.core.display_names import abbreviate_ungrouped
from groupqueue.core.inspection.totals import Totals
from groupqueue.queues import PartialQueue

MAX_PARAM_DIGITS = 9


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
    """The queue, configured to time out quickly and skip unavailable shards, which it lists in
    `skipped`. It is a `RedactingQueue` if the user mustn't see exception text, so pages must read
    through this object rather than `get_queue()`."""
    draft: Mapping[str, str] = field(default_factory=dict)
    """The submitted data, if a form is being reviewed or redisplayed."""
    totals: list[Totals] = field(default_factory=list)
    """A page that reads the queue's totals appends them here, so that the counts on the tabs need
    no further Redis call. This is a list because the context is frozen."""
    titles: list[str] = field(default_factory=list)
    """Likewise, a page appends its title here if that depends on what it has read."""

    @property
    def is_review(self) -> bool:
        """Whether a refused action led here, so that the page must search as far as it did."""
        return "review" in self.params

    def group_cell(self, group: str, message_id: str = "") -> Cell:
        """Return a cell that links to a group's page. Pass `message_id` if the row shows it."""
        is_ungrouped = bool(abbreviate_ungrouped(group, message_id))
        if is_ungrouped:
            # The group is named after its only message. Don't show that id twice in a row.
            if message_id:
                return formatting.plain("")
            return self.message_cell(message_id=group, group=group)
        link = self.url("group", group=group) if group else ""
        return formatting.group(group, link=link)

    def topic_cell(self, name: str) -> Cell:
        """Return a cell that links to the page of a topic or task."""
        if not name:
            return formatting.plain("")
        return replace(formatting.long_text(name), style="path", link=self.url("topic", topic=name))

    def message_cell(self, message_id: str, group: str, entry: str = "") -> Cell:
        """Return a cell that links to a message's page. For a dead letter, pass its entry id."""
        if message_id.isalnum():
            params = {"id": message_id, "group": group, "entry": entry}
            link = self.url("message", **{name: value for name, value in params.items() if value})
        else:
            # A URL may not preserve a corrupt id, but a dead letter can be found by its entry.
            link = self.url("letter", entry=entry) if entry else ""
        return formatting.message_id(message_id, link=link)

    def get_int(self, name: str, default: int, *, maximum: int) -> int:
        """Return an integer query parameter, or `default` if it is missing or invalid."""
        digits = self.params.get(name, "").strip()
        if not digits.isdecimal() or len(digits) > MAX_PARAM_DIGITS:
            return default
        return min(int(digits), maximum)
