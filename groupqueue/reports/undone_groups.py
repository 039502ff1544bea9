"""Warn that an action on many groups lets some continue although an earlier step stays undone."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.recent_dead_letters import scan_recent
from groupqueue.core.inspection.redrive_preview import has_steps
from groupqueue.core.inspection.snapshot import GroupView, read_groups
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import GroupQueueError
from groupqueue.queues import Queue
from groupqueue.reports.effects import describe_unchecked, has_expired

MAX_HEADS = 100


class UndoneGroups(NamedTuple):
    """Groups that are known to have a dead letter, or a failed step that has expired."""

    names: Collection[str] = ()
    is_complete: bool = True
    """False if older dead letters weren't searched."""
    expired: Collection[str] = ()
    unread: Collection[str] = ()
    """The halted groups whose failed step may have expired too."""

    def among(self, groups: Iterable[str]) -> UndoneGroups:
        """Return those that an action affects."""
        affected = set(groups)
        return self._replace(
            names=affected.intersection(self.names),
            expired=affected.intersection(self.expired),
            unread=affected.intersection(self.unread),
        )

    def with_expired(self, halted: Iterable[GroupView]) -> UndoneGroups:
        """Add the halted groups whose failed step would be dropped instead of running again."""
        return self._replace(expired={view.group for view in halted if has_expired(view)})

    def read_expired(self, queue: Queue, halted: Collection[str]) -> UndoneGroups:
        """Like `with_expired`, for a limited number of groups that are only known by name."""
        names = sorted(halted)
        try:
            views = _read_views(queue, names[:MAX_HEADS])
        except GroupQueueError:  # The page must still open without one of the shards.
            return self._replace(unread=halted)
        return self.with_expired(views)._replace(unread=names[MAX_HEADS:])

    def warn(self) -> str:
        """Say in how many groups an earlier step stays undone."""
        return f"{self._describe_expired()} {self._describe_dead_letters()}".strip()

    def _describe_expired(self) -> str:
        if self.expired:
            text = _(
                "Failed steps that have expired, such as the one in group %s, will be dropped."
                " Later steps will run without them."
            )
            return text % printable(min(self.expired))
        if self.unread:
            return _("If a failed step has expired, later steps will run without it.")
        return ""

    def _describe_dead_letters(self) -> str:
        if not self.names:
            return "" if self.is_complete else describe_unchecked()
        text = ngettext(
            "In group %(group)s, an earlier step is a dead letter and stays undone.",
            "In %(count)d groups, such as %(group)s, an earlier step is a dead letter and stays"
            " undone.",
            len(self.names),
        )
        return text % {"count": len(self.names), "group": printable(min(self.names))}


def read_undone_groups(queue: Queue) -> UndoneGroups:
    """Return the groups of the newest dead letters."""
    view = queue.partial()
    codec = conf.get_config(queue.name).codec

    def read() -> Flow[UndoneGroups]:
        scan = yield from scan_recent(view.shards, codec, view.skipped)
        letters = (letter for letter in scan.letters if has_steps(letter.group, letter.message.id))
        return UndoneGroups({letter.group for letter in letters}, not scan.has_more)

    return view.run(read())


def read_waiting_undone(queue: Queue, topic: str = "") -> UndoneGroups:
    """Return those whose messages wait for the queue to start, or else for a topic."""
    try:
        undone = read_undone_groups(queue)
        views = _read_views(queue, sorted(undone.names))
    except GroupQueueError:  # A damaged key mustn't keep the operator from acting.
        return UndoneGroups(is_complete=False)
    waiting = [view for view in views if view.depth and not (view.held_since or view.width)]
    if topic:
        waiting = [view for view in waiting if topic in (view.paused_topic, view.topic, view.name)]
    return undone.among(view.group for view in waiting)


def _read_views(queue: Queue, names: list[str]) -> list[GroupView]:
    def read(prefix: str, indexes: list[int]) -> Flow[list[GroupView]]:
        views = []
        for chunk in calls.common.chunked(indexes, calls.inspection.MAX_GROUPS_LISTED_PER_CALL):
            views += yield from read_groups(prefix, [names[index] for index in chunk])
        return views

    return list(queue.run(queue.shards.run_for_groups(names, read))) if names else []
