"""Why does a group stand still, what is in it, and what can be done?"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from groupqueue import conf
from groupqueue.admin import formatting, payloads
from groupqueue.admin.components import (
    Block,
    Button,
    Column,
    Controls,
    Facts,
    Field,
    Notice,
    Row,
    Table,
    Text,
    numeric,
)
from groupqueue.admin.context import Visit
from groupqueue.admin.formatting import Cell
from groupqueue.admin.group_tables import buttons_of, state_cell, why_field
from groupqueue.admin.pages.audit_log import actions_table
from groupqueue.admin.pages.dead_letters import letters_table
from groupqueue.core import serializers
from groupqueue.core.inspection.details import Explanation, LetterFilter, Peeked
from groupqueue.core.inspection.message_status import MessageStatus
from groupqueue.core.text import printable

MESSAGES_PER_PAGE = 20
MOST_LETTERS_SEEN = 300


def blocks(visit: Visit) -> list[Block]:
    """Return why the group stands where it does, first of all; then the rest that is known."""
    name, source = visit.asked["group"], visit.source
    start = visit.number("start", 0, most=10**9)
    found = source.explain(name)
    peeked = source.peek(name, start=start, limit=MESSAGES_PER_PAGE)
    letters = source.dead_letters(LetterFilter(group=name), limit=10, among=MOST_LETTERS_SEEN)
    view = found.group
    shown: list[Block] = [Notice(text=_sentence(found), style=_STYLES.get(found.state, "quiet"))]
    if followed := visit.asked.get("follow"):
        shown.insert(0, _fate(source.follow(name, followed)))
    if view.last_error:
        error = formatting.prose(view.last_error)
        shown.append(Notice(text=_("Last error: %s") % error.text, title=error.title))
    shown.append(Controls(buttons=list(_buttons(found, visit))))
    shown.append(Facts(id="facts", caption=_("The group"), rows=list(_facts(found, visit.queue))))
    if peeked.messages and not start:
        shown += payloads.text_of(peeked.messages[0], visit)
    if found.traceback:
        shown.append(
            Text(id="traceback", caption=_("Traceback"), text=formatting.lines(found.traceback))
        )
    shown.append(_messages(peeked, start, visit))
    if letters.letters:
        shown.append(letters_table(letters.letters, visit))
    if 0 not in source.skipped:  # The log is in shard 0.
        shown.append(actions_table(source.actions(group=name, limit=10), visit))
    return shown


def _fate(fate: MessageStatus) -> Notice:
    """Say what has become of the message that the operator has sent on its way."""
    error = {"error": formatting.prose(fate.error).text}
    texts = {
        "waiting": _("The message waits for a worker …"),
        "trying": _("A worker is trying the message …"),
        "retried": _("It failed again, and is tried again later: %(error)s") % error,
        "halted": _("It failed again, and its group is halted: %(error)s") % error,
        "dead": _("It was set aside as a dead letter: %(error)s") % error,
        "handled": _("The message was handled."),
    }
    styles = {"handled": "good", "waiting": "quiet", "trying": "quiet"}
    return Notice(text=texts[fate.state], style=styles.get(fate.state, "trouble"))


def document(visit: Visit) -> dict[str, Any]:
    """Return what is known of the group, to hand on."""
    name, source = visit.asked["group"], visit.source
    found, peeked = source.explain(name), source.peek(name, limit=MESSAGES_PER_PAGE)
    return {
        "queue": visit.queue,
        **serializers.explanation_to_dict(found),
        "traceback": found.traceback,
        "messages": [
            serializers.message_to_dict(message) | payloads.shown(message, visit)
            for message in peeked.messages
        ],
    }


_STYLES = {"halted": "trouble", "paused": "stopped", "unhandled": "stopped"}


def _sentence(found: Explanation) -> str:
    names = {
        "group": formatting.identifier(found.group.group).text,
        "state": state_cell(found.group).text,
        "reason": printable(found.reason),
    }
    if found.state == "empty":
        return _("Group %(group)s: %(reason)s") % names
    return _("Group %(group)s is %(state)s: %(reason)s") % names


def _facts(found: Explanation, queue: str) -> Iterator[tuple[str, Cell]]:
    view, holder = found.group, found.holder
    yield pgettext("in a queue", "Messages"), formatting.count(view.depth)
    if found.shard is not None:
        yield _("Shard"), Cell(str(found.shard))
    if found.state != "empty":
        yield _("Tier"), Cell(str(view.tier))
        yield _("Deliveries of the head"), formatting.count(view.deliveries)
        yield _("Failures of the head"), formatting.count(view.failures)
    if found.failed_at:
        yield _("Failed last"), formatting.clock_time(found.failed_at)
    if view.due_at and not found.leased_since:  # else it is the end of the lease
        yield _("Due"), formatting.clock_time(view.due_at)
    if found.leased_since:
        yield _("Held by a worker since"), formatting.clock_time(found.leased_since)
        told = " ".join(filter(None, (holder.get("host", ""), holder.get("pid", ""))))
        yield _("Worker"), formatting.plain(told or view.holder)
    if view.held_since:
        yield _("Held since"), formatting.clock_time(view.held_since)
        yield _("Reason"), formatting.prose(view.held_reason)
    configured = conf.get_config(queue).rates.group
    if rate := view.rate or (configured and configured.text):
        yield _("Rate"), formatting.plain(rate)
    if view.width:
        yield _("At once"), Cell(f"{view.in_flight} / {view.width}")


def _messages(peeked: Peeked, start: int, visit: Visit) -> Table:
    following = start + len(peeked.messages)
    more = None
    if following < peeked.depth:
        address = visit.address("group", group=visit.asked["group"], start=str(following))
        more = Cell(_("Next messages"), link=address)
    return Table(
        id="messages",
        caption=_("Messages in their order"),
        columns=(
            numeric(_("Place")),
            Column(_("Id")),
            Column(_("Topic")),
            Column(_("Published")),
            numeric(_("Bytes")),
        ),
        rows=[
            Row(
                Cell(formatting.grouped(number), style="number"),
                (
                    formatting.identifier(message.id),
                    formatting.plain(message.topic),
                    formatting.clock_time(message.published_at),
                    formatting.count(message.size_bytes),
                ),
            )
            for number, message in enumerate(peeked.messages, start + 1)
        ],
        note=_("Messages in all: %(count)s.") % {"count": formatting.grouped(peeked.depth)},
        more=more,
        empty=_("The group has no messages."),
    )


def _buttons(found: Explanation, visit: Visit) -> Iterator[Button]:
    view = found.group
    group, hidden = quote(view.group, safe=""), {"back": "group"}
    head = quote(view.head_id, safe="", errors="surrogateescape")
    named = {"group": formatting.identifier(view.group).text}

    def button(
        action: str, label: str, description: str, question: str = "", fields: Sequence[Field] = ()
    ) -> Button:
        return Button(
            action=action,
            label=label,
            description=description,
            group=group,
            message_id=head,
            question=question,
            fields=fields,
            hidden=hidden,
            is_harmless=action not in ("release", "purge"),
        )

    if visit.rights.act:
        if view.state in ("parked", "halted", "unhandled"):
            yield button("retry", _("Try now"), _("Try the head of group %(group)s now") % named)
        for each in buttons_of(view) if found.state != "empty" else ():
            if each.action == "pause":
                question = _("It stands still until it is resumed; what is running may finish.")
                yield button("pause", each.label, each.description, question, [why_field()])
            elif each.action == "skip" or view.state != "halted":
                yield replace(each, hidden=hidden, message_id=head)
        yield button(
            "rate",
            _("Set rate"),
            _("Set how often messages of group %(group)s are delivered") % named,
            _("At most so many messages are delivered in a time, such as 10/m."),
            [
                Field(
                    name="rate",
                    label=_("Rate"),
                    value=view.rate,
                    hint=_("10/m, none for no limit, or empty for what the settings say"),
                )
            ],
        )
        tiers = [(str(tier), str(tier)) for tier in range(4, -1, -1)]
        if view.depth:
            yield button(
                "set-tier",
                _("Set tier"),
                _("Move group %(group)s into another tier") % named,
                _("4 is the most urgent. The group keeps the tier until it has no messages."),
                [Field(name="tier", label=_("Tier"), value=str(view.tier), choices=tiers)],
            )
        if view.token:
            yield button(
                "release",
                _("Take it from the worker"),
                _("End the lease of group %(group)s") % named,
                _(
                    "Another worker gets the message. The handler that has it goes on in its"
                    " process, and what it comes to is refused."
                ),
            )
    if visit.rights.act_in_bulk and view.depth:
        yield button(
            "purge",
            _("Throw away"),
            _("Throw the messages of group %(group)s away") % named,
            _("All %(count)s messages are thrown away for good.")
            % {"count": formatting.grouped(view.depth)},
        )
