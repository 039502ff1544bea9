"""Search a queue's arguments and payloads for the search box, and report what is left out.

Each source has its own limit, so that a long backlog can't keep the dead letters from being
searched. The payload search and the Runs page continue from there, with higher limits. If a source
has too many matches to list, the rest of its limit is used to look for exact ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.error_redaction import redact
from groupqueue.admin.request_state import PageContext
from groupqueue.core.inspection.history_scan import HistoryFilter
from groupqueue.outbox.row_inspector import OutboxRow, OutboxUnavailable, list_rows
from groupqueue.reports.outbox_rows import read_contents
from groupqueue.reports.payload_finder import SOURCES, Match, get_source_labels, search_payloads
from groupqueue.reports.payload_matching import PayloadMatcher
from groupqueue.reports.payload_visibility import Message
from groupqueue.reports.runs import Run, describe_unsearched, find_runs

MAX_SCANNED = 1000
"""Messages per source in the selected queue."""
MAX_SCANNED_PER_OTHER_QUEUE = 200
MAX_HISTORY_CALLS = 3
HISTORY_CALLS_PER_OTHER_QUEUE = 2
MAX_OUTBOX_ROWS = 200


class Gap(NamedTuple):
    """Something that a search didn't cover."""

    text: str
    link: str = ""
    """The address of a search that covers more of it."""
    is_permanent: bool = False
    """Whether the data is hidden or not stored, rather than out of this request's reach."""


@dataclass(slots=True)
class ArgumentMatches:
    """The messages whose visible arguments or payloads contain a text."""

    messages: list[Match] = field(default_factory=list)
    outbox: list[OutboxRow] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    exact_ids: set[str] = field(default_factory=set)
    """The ids of the messages in which the text is a whole value."""


def search_arguments(
    text: str, context: PageContext, *, limit: int, is_selected: bool
) -> ArgumentMatches:
    """Return the matches in each source, or none if the user can't see payloads.

    A source has up to `limit` matches of any kind, and as many more exact ones.
    """
    show_payloads = conf.get_config(context.queue_name).show_payloads
    if not context.permissions.see_payloads:
        reason = _("Arguments and payloads, because you don't have permission to view them.")
        return ArgumentMatches(gaps=[Gap(reason, is_permanent=True)])
    if not show_payloads:
        reason = _("Arguments and payloads, because SHOW_PAYLOADS hides them.")
        return ArgumentMatches(gaps=[Gap(reason, is_permanent=True)])
    search = _Search(text, context, limit)
    search.scan_outbox()
    search.scan_messages(MAX_SCANNED if is_selected else MAX_SCANNED_PER_OTHER_QUEUE)
    # Runs come last, so that a task that finishes in the meantime isn't missed.
    search.scan_runs(MAX_HISTORY_CALLS if is_selected else HISTORY_CALLS_PER_OTHER_QUEUE)
    if callable(show_payloads):
        search.found.gaps.append(Gap(_("Values that SHOW_PAYLOADS redacts."), is_permanent=True))
    return search.found


class _Search:
    def __init__(self, text: str, context: PageContext, limit: int) -> None:
        self._text = text
        self._context = context
        self._limit = limit
        self._exact_matcher = PayloadMatcher(context.queue_name, text, is_exact=True)
        self.found = ArgumentMatches()

    def scan_outbox(self) -> None:
        queue = self._context.queue_name
        try:
            page = list_rows(queue, limit=MAX_OUTBOX_ROWS)
            contents = read_contents(queue, page.rows)
        except OutboxUnavailable:
            self.found.gaps.append(Gap(_("Arguments in the outbox, which can't be read.")))
            return
        matcher = PayloadMatcher(queue, self._text)
        rows = [row for row, content in contents.items() if matcher.find(content)]
        self._note_exact({row.id: contents[row] for row in rows})
        rows.sort(key=lambda row: row.id not in self.found.exact_ids)
        self.found.outbox = redact(self._context, rows[: self._limit])
        if len(rows) > self._limit or page.total > len(page.rows):
            text = _("The arguments of some messages in the outbox.")
            self.found.gaps.append(Gap(text, self._context.url("outbox")))

    def scan_messages(self, max_scanned: int) -> None:
        context = self._context
        for source in SOURCES:
            search = partial(
                search_payloads, context.queue, self._text, source=source, limit=self._limit
            )
            result = search(max_scanned=max_scanned)
            matches = list(result.matches)
            if result.cursor and (unscanned := max_scanned - result.scanned) > 0:
                more = search(cursor=result.cursor, max_scanned=unscanned, is_exact=True)
                matches += (match for match in more.matches if match not in result.matches)
            self.found.messages += matches
            self._note_exact({match.message.id: match.message for match in matches})
            if result.cursor:
                text = _("The arguments of %(source)s, after the first %(count)s.") % {
                    "source": get_source_labels()[source],
                    "count": formatting.format_number(result.scanned),
                }
                link = context.url("payloads", text=self._text, source=source, cursor=result.cursor)
                self.found.gaps.append(Gap(text, link))

    def scan_runs(self, max_calls: int) -> None:
        context = self._context
        search = partial(
            find_runs,
            context.queue,
            HistoryFilter(),
            text=self._text,
            limit=self._limit,
            max_calls=max_calls,
        )
        page = search()
        self.found.runs += page.runs
        if page.cursor and len(page.runs) == self._limit:
            self.found.runs += search(cursor=page.cursor, is_exact=True).runs
        self._note_exact({run.entry.id: run.message for run in self.found.runs if run.message})
        if page.reached:
            text = _("The arguments of runs that finished before %s.")
            link = context.url("runs", arguments=self._text, cursor=page.cursor)
            self.found.gaps.append(Gap(text % formatting.timestamp(page.reached).text, link))
        self.found.gaps += (Gap(text, is_permanent=True) for text in describe_unsearched(page))

    def _note_exact(self, messages: Mapping[str, Message]) -> None:
        find = self._exact_matcher.find
        self.found.exact_ids.update(key for key, message in messages.items() if find(message))
