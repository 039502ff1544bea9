"""What does a page show? Its blocks, or why the queue cannot be read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.admin import formatting
from groupqueue.admin.components import Block, Notice
from groupqueue.admin.context import Visit
from groupqueue.admin.pages import NOW, OVERVIEW, PAGES, SEARCH, Page
from groupqueue.core.text import printable
from groupqueue.exceptions import GroupQueueError, InvalidArgument, InvalidMessage, WrongShards
from groupqueue.transport import connections


def look_at(page: Page, visit: Visit) -> tuple[Sequence[Block], bool]:
    """Return a page's blocks, and whether the queue could be read.

    It waits at most two seconds for each unavailable node, and raises no server error.
    """
    try:
        blocks = page.blocks(visit)
    except (InvalidArgument, InvalidMessage) as error:  # the address asks for what cannot be
        return [Notice(text=printable(str(error)), style="trouble")], True
    except WrongShards as error:
        return [Notice(text=printable(str(error)), style="trouble")], False
    except GroupQueueError as error:
        place = {"queue": visit.queue, "location": _location(visit.queue)}
        trouble = Notice(
            text=_("Queue “%(queue)s” cannot be read from %(location)s.") % place,
            more=[
                printable(str(error)),
                _("Workers wait for the server and go on by themselves when it is back."),
            ],
            style="trouble",
        )
        return [trouble], False
    return [*_partial_notices(visit), *blocks], True


def surroundings(page: str, visit: Visit, queues: Sequence[str]) -> dict[str, Any]:
    """Return what is around a page's blocks: its title, tabs, and how it is kept fresh."""
    shown = PAGES[page]
    names = {"subtitle": f"{visit.queue}: {shown.label}"}
    if shown.needs:
        names["title"] = f"{shown.label} {formatting.identifier(visit.asked[shown.needs]).text}"
    tabs = [
        (name, visit.at(name).address(NOW), name == visit.queue and page != OVERVIEW)
        for name in queues
    ]
    if len(queues) > 1:
        tabs.insert(0, (str(PAGES[OVERVIEW].label), visit.address(OVERVIEW), page == OVERVIEW))
    return {
        **names,
        "tabs": tabs,
        # On the page of all queues these would lead to one of them, without saying so.
        "pages": [
            (each.label, visit.address(name), name == page)
            for name, each in PAGES.items()
            if not each.needs and OVERVIEW not in (name, page)
        ],
        "search_url": visit.address(SEARCH),
        "searched": visit.asked.get(PAGES[SEARCH].needs, ""),
        "json_url": shown.document and visit.address(page, **visit.asked, format="json"),
        "page_url": visit.address(page, **visit.asked),
        "live_url": visit.address(page, **visit.asked, part="live"),
        # An operator who has done something wants to see what comes of it.
        "refresh_seconds": 1 if visit.asked.get("follow") else shown.refresh_seconds,
    }


def _partial_notices(visit: Visit) -> Iterator[Notice]:
    for name in conf.configured_queues():
        source = visit.at(name).source
        skipped = sorted(source.skipped)
        if not 0 < len(skipped) < source.shards.layout.in_use:
            continue
        text = _("Partial data for queue “%(queue)s”. Unavailable shards: %(shards)s.")
        details = [_("Totals and lists cover only the other shards.")]
        if 0 in skipped:
            details.append(
                _("Topic statistics, jobs and the log are missing. Worker data may be outdated.")
            )
        yield Notice(
            text=text % {"queue": name, "shards": ", ".join(map(str, skipped))},
            more=[*details, printable(str(source.skipped[skipped[0]]))],
            style="trouble",
        )


def _location(queue: str) -> str:
    connection = conf.get_config(queue).connection
    if isinstance(connection, str) and conf.connection_kind(connection) == "embedded":
        # Such a URL has no password, and is easier to understand than the path of a socket.
        return connection
    try:
        return connections.location(queue)
    except GroupQueueError:
        return f"GROUPQUEUE[{queue!r}]['CONNECTION']"
