"""Add links to the previous and next pages of a table."""

from __future__ import annotations

from dataclasses import replace

from django.utils.translation import gettext as _

from groupqueue.admin.components import Table
from groupqueue.admin.formatting import Cell
from groupqueue.admin.request_state import PageContext

MAX_START = 10**9


def get_start(context: PageContext, param: str = "start") -> int:
    """Return the requested offset of a table's first row."""
    return context.get_int(param, 0, maximum=MAX_START)


def paginate(
    table: Table, context: PageContext, page: str, *, size: int, total: int, param: str = "start"
) -> Table:
    """Return the table with links to its previous and next pages."""
    previous_link, next_link = page_links(context, page, size=size, total=total, param=param)
    table = replace(table, previous_link=previous_link, next_link=next_link)
    if 0 < total <= get_start(context, param):  # The list has shrunk since the link was followed.
        table = replace(table, empty=_("This page is past the end of the list."))
    return table


def page_links(
    context: PageContext, page: str, *, size: int, total: int, param: str = "start"
) -> tuple[Cell | None, Cell | None]:
    """Return the links to the previous and next pages, which keep the other query parameters."""
    start = get_start(context, param)

    def link(text: str, offset: int) -> Cell:
        params = {**context.params, param: str(offset)}
        return Cell(text, link=context.url(page, **params))

    # From past the end of the list, go back to the last page that has rows.
    last_start = max(0, total - 1) // size * size
    previous_start = max(0, min(start - size, last_start))
    return (
        link(_("Previous page"), previous_start) if start else None,
        link(_("Next page"), start + size) if start + size < total else None,
    )
