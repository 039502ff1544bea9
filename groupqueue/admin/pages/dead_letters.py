"""Which messages were given up, and what is in each?"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from urllib.parse import urlencode

from django.http import Http404
from django.utils.translation import gettext as _

from groupqueue.admin import formatting, payloads
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    Facts,
    Field,
    Filter,
    Notice,
    Row,
    Table,
    Text,
    numeric,
)
from groupqueue.admin.context import Visit
from groupqueue.admin.filters import choices, letter_filter
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import speed_field, why_field
from groupqueue.core.inspection.dead_letter_ids import split_entry
from groupqueue.core.inspection.details import DeadLetter, LetterFilter
from groupqueue.core.text import printable
from groupqueue.exceptions import InvalidArgument, ServerUnavailable

LETTERS_PER_PAGE = 50
MOST_SEEN = 800


def blocks(visit: Visit) -> list[Block]:
    """Return the newest dead letters that the filter selects, and what can be done with all."""
    found: list[Block] = [_filter(visit)]
    try:
        wanted = letter_filter(visit.asked)
    except InvalidArgument as error:
        return [*found, Notice(text=printable(str(error)), style="trouble")]
    source = visit.source
    upto = None  # Bulk actions need every shard.
    with contextlib.suppress(ServerUnavailable):
        upto = source.newest_entries() if source.shards.layout.in_use > 1 else ""
    seen = source.dead_letters(wanted, limit=MOST_SEEN, among=MOST_SEEN)
    total, letters = seen
    note = _("Dead letters that match: %(count)s.") % {"count": formatting.grouped(len(letters))}
    if total > MOST_SEEN:
        note = _("%(count)s of the newest %(seen)s dead letters match; there are %(total)s.") % {
            "count": formatting.grouped(len(letters)),
            "seen": formatting.grouped(MOST_SEEN),
            "total": formatting.grouped(total),
        }
    start = visit.number("start", 0, most=MOST_SEEN)
    following, more = start + LETTERS_PER_PAGE, None
    if following < len(letters):
        address = visit.address("dead", **{**choices(visit.asked), "start": str(following)})
        more = Cell(_("Older ones"), link=address)
    if seen.until and visit.rights.act_in_bulk and upto is not None and not source.skipped:
        count = formatting.grouped(len(letters)) if total <= MOST_SEEN else _("all that match")
        # What dies after this look is not meant.
        end = {"upto": upto} if upto else {"before": seen.until.isoformat()}
        selected = choices(visit.asked) | end
        found.append(Controls(buttons=_buttons(selected, count)))
    return [*found, letters_table(letters[start:following], visit, note=note, more=more)]


def _buttons(wanted: Mapping[str, str], count: str) -> list[Button]:
    """Return the buttons that begin a job with all that these choices select."""
    hidden = {"wanted": urlencode(wanted), "back": "jobs"}
    return [
        Button(
            action="redrive",
            label=_("Put back: %(count)s") % {"count": count},
            description=_("Put all matching dead letters back into their groups"),
            question=_(
                "Workers put them back in front of their groups, in their old order, with all their"
                " attempts again. You may close this page."
            ),
            fields=[speed_field(), why_field()],
            hidden=hidden,
            is_harmless=True,
        ),
        Button(
            action="drop",
            label=_("Throw away: %(count)s") % {"count": count},
            description=_("Throw all matching dead letters away"),
            question=_("Workers throw them away for good. What is set aside later stays."),
            fields=[speed_field(), why_field()],
            hidden=hidden,
        ),
    ]


def letter_blocks(visit: Visit) -> list[Block]:
    """Return all that is known of one dead letter."""
    try:
        letters = visit.source.dead_letters(LetterFilter(entries=[visit.asked["entry"]])).letters
    except InvalidArgument as error:
        raise Http404(str(error)) from error
    if outage := visit.source.skipped.get(split_entry(visit.asked["entry"])[0]):
        raise outage
    if not letters:
        return [Notice(text=_("It is no dead letter any more: it was put back, or thrown away."))]
    [letter] = letters
    message = letter.message
    rows = [
        (_("Group"), _group(letter, visit)),
        (_("Topic"), formatting.plain(message.topic)),
        (_("Message"), formatting.identifier(message.id)),
        (_("Published"), formatting.clock_time(message.published_at)),
        (_("Set aside"), formatting.clock_time(letter.died_at)),
        (_("Reason"), formatting.plain(letter.reason)),
        (_("Deliveries"), formatting.count(letter.deliveries)),
        (_("Failures"), formatting.count(letter.failures)),
    ]
    if letter.first_died_at:
        rows += [
            (_("Redriven"), formatting.count(letter.redriven)),
            (_("First set aside"), formatting.clock_time(letter.first_died_at)),
        ]
    buttons = _buttons({"entry": letter.entry}, "1")
    found: list[Block] = [
        Notice(text=printable(letter.error) or _("It has no error."), style="trouble"),
        *(
            [Controls(buttons=buttons)]
            if visit.rights.act_in_bulk and not visit.source.skipped
            else []
        ),
        Facts(id="facts", caption=_("The dead letter"), rows=rows),
        *payloads.text_of(message, visit),
    ]
    if letter.traceback:
        found.append(
            Text(id="traceback", caption=_("Traceback"), text=formatting.lines(letter.traceback))
        )
    return found


def letters_table(
    letters: Sequence[DeadLetter], visit: Visit, *, note: str = "", more: Cell | None = None
) -> Table:
    """Return a table of dead letters, each with a link to all that is known of it."""
    return Table(
        id="dead",
        caption=_("Dead letters, newest first"),
        columns=(
            Column(_("Set aside")),
            Column(_("Topic")),
            Column(_("Group")),
            Column(_("Reason")),
            Column(_("Error")),
            numeric(_("Redriven")),
        ),
        rows=[_row(letter, visit) for letter in letters],
        note=note,
        more=more,
        empty=_("No dead letter matches."),
    )


def _row(letter: DeadLetter, visit: Visit) -> Row:
    moment = formatting.clock_time(letter.died_at)
    link = visit.address("letter", entry=letter.entry)
    cells = (
        formatting.plain(letter.message.topic),
        _group(letter, visit),
        formatting.plain(letter.reason),
        formatting.prose(letter.error),
        formatting.count(letter.redriven),
    )
    return Row(Cell(moment.text, moment.title, link=link), cells)


def _group(letter: DeadLetter, visit: Visit) -> Cell:
    return formatting.identifier(letter.group, link=visit.address("group", group=letter.group))


def _filter(visit: Visit) -> Filter:
    labels = {
        "topic": _("Topic"),
        "error": _("Part of the error"),
        "reason": _("Reason"),
        "group": _("Group"),
        "since": _("From day"),
        "until": _("To day"),
    }
    return Filter(
        fields=[
            Field(
                name=name,
                label=label,
                kind="date" if name in ("since", "until") else "text",
                value=visit.asked.get(name, ""),
            )
            for name, label in labels.items()
        ],
        label=_("Filter"),
        cleared=visit.address("dead"),
    )
