"""Describe what a redrive would run, for dialogs and prompts."""

from __future__ import annotations

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.dead_letters import DeadLetter, DeadLetterFilter
from groupqueue.core.inspection.redrive_preview import (
    KnownLetters,
    RedrivePreview,
    has_steps,
    preview_redrive,
    read_known_letters,
)
from groupqueue.core.text_formatting import printable
from groupqueue.queues import Queue
from groupqueue.reports.effects import FormatCall, describe_unchecked, has_expired

MAX_NAMES = 8


def read_preview(queue: Queue, selection: DeadLetterFilter) -> RedrivePreview:
    """Preview the redrive of the dead letters that match a filter."""
    view = queue.partial()
    codec = conf.get_config(queue.name).codec
    return view.run(preview_redrive(view.shards, codec, view.skipped, selection))


def preview_with_followers(queue: Queue, letter: DeadLetter) -> tuple[list[str], RedrivePreview]:
    """Return the entries of a dead letter and its followers, and a preview of their redrive."""
    view = queue.partial()
    codec = conf.get_config(queue.name).codec

    def read() -> Flow[tuple[list[str], RedrivePreview]]:
        known = KnownLetters((letter,), 1, is_complete=True)
        if has_steps(letter.group, letter.message.id):
            known = yield from read_known_letters(view.shards, codec, view.skipped, letter.group)
        # If the dead letter is too old to be among the known ones, so are its first followers.
        is_known = any(other.entry == letter.entry for other in known.letters)
        letters = [letter, *known.find_followers([letter] if is_known else [])]
        return [other.entry for other in letters], known.preview(letters, is_exact=True)

    return view.run(read())


def passes_step(preview: RedrivePreview) -> bool:
    """Return whether a redrive lets steps run without an earlier one that has failed or expired."""
    return preview.passes_failure or _get_expired(preview) is not None


def describe_redrive(preview: RedrivePreview) -> str:
    """Say which tasks and topics a redrive runs."""
    if not preview.names:
        return ""
    names = [
        f"{printable(name) or _('unreadable')} ({count:,})"
        for name, count in preview.names[:MAX_NAMES]
    ]
    if len(preview.names) > MAX_NAMES or preview.size is None:
        return _("These will run again, among others: %s.") % ", ".join(names)
    return _("These will run again: %s.") % ", ".join(names)


def warn_about_redrive(preview: RedrivePreview, format_call: FormatCall) -> list[str]:
    """Say which steps a redrive leaves undone."""
    warnings = []
    if preview.passed:
        text = ngettext(
            "In group %(group)s, an earlier step, %(call)s, is a dead letter that isn't included."
            " The later steps will run without it.",
            "In %(count)d groups, an earlier step is a dead letter that isn't included, such as"
            " %(call)s in %(group)s. The later steps will run without it.",
            preview.passed_groups,
        )
        call, group = format_call(preview.passed.message), printable(preview.passed.group)
        warnings.append(text % {"count": preview.passed_groups, "call": call, "group": group})
    if preview.orphan_groups:
        text = ngettext(
            "In %d group, these were waiting behind a failed step that isn't included, and isn't"
            " known to have succeeded since. They will run without it.",
            "In %d groups, these were waiting behind a failed step that isn't included, and isn't"
            " known to have succeeded since. They will run without it.",
            preview.orphan_groups,
        )
        warnings.append(text % preview.orphan_groups)
    if expired := _get_expired(preview):
        params = {"call": format_call(expired.message), "group": printable(expired.group)}
        text = _(
            "Expired steps, such as %(call)s in %(group)s, will be dropped. Later steps will run"
            " without them."
        )
        warnings.append(text % params)
    if preview.followers_left:
        text = ngettext(
            "%d later step that was dead-lettered along with these isn't included, and stays"
            " undone.",
            "%d later steps that were dead-lettered along with these aren't included, and stay"
            " undone.",
            preview.followers_left,
        )
        warnings.append(text % preview.followers_left)
    if not preview.is_complete:
        warnings.append(describe_unchecked())
    return warnings


def _get_expired(preview: RedrivePreview) -> DeadLetter | None:
    letter = preview.first_to_expire
    return letter if letter and has_expired(letter.message) else None
