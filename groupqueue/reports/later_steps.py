"""Tell an operator what a redrive or deletion does to the steps that wait behind a failure.

See core/operations/redrive_guard.py for the terms.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from groupqueue import conf
from groupqueue.common.command_lines import format_short_command
from groupqueue.core.inspection.dead_letter_reader import DeadLetterRef
from groupqueue.core.inspection.dead_letters import DeadLetterFilter
from groupqueue.core.operations.dead_steps import DeadSteps, read_dead_steps
from groupqueue.core.text_formatting import printable
from groupqueue.queues import Queue

MAX_NAMED_GROUPS = 20


def read_steps(
    queue: Queue,
    selection: DeadLetterFilter,
    *,
    max_scanned: float = math.inf,
    only_passing: bool = False,
    only_waiting: bool = False,
) -> DeadSteps:
    """Read the steps among the dead letters; see `read_dead_steps`."""
    codec = conf.get_config(queue.name).codec
    return queue.run(
        read_dead_steps(
            queue.shards,
            codec,
            selection,
            max_scanned=max_scanned,
            only_passing=only_passing,
            only_waiting=only_waiting,
        )
    )


def find_orphans(
    queue: Queue, steps: DeadSteps, *, is_explicit: bool = False
) -> list[DeadLetterRef]:
    """Return the steps that a redrive runs although their failure may not have run."""
    candidates = steps.find_without_cause()
    if not candidates:  # On a page, even a flow without calls takes a connection.
        return []
    held = set() if is_explicit else set(steps.find_held(time.time() * 1000))
    codec = conf.get_config(queue.name).codec
    orphans = queue.run(steps.select_orphans(queue.shards, codec, candidates))
    return [ref for ref in orphans if ref not in held]


def warn_about_picked(steps: DeadSteps) -> list[str]:
    """Say which steps a redrive would have held if the operator hadn't picked their entries."""
    picked = steps.find_passing(time.time() * 1000)
    passing = _(
        "Steps that will run without an earlier step, which stays a dead letter: %(count)s, such as"
        " in group %(group)s."
    )
    expired = _(
        "Steps that have expired and will be dropped, so that later ones can run without them:"
        " %(count)s, such as in group %(group)s."
    )
    return [_fill(passing, picked.followers), _fill(expired, picked.expired)]


def describe_staying(steps: DeadSteps, held: Sequence[DeadLetterRef], now_ms: float) -> str:
    """Say which steps stay dead letters after a redrive."""
    held_text = _("Left out, because they wait for an earlier step: %(count)s.")
    if any(ref.expires_ms <= now_ms for ref in held):
        held_text = _(
            "Left out, because they have expired or wait for an earlier step: %(count)s, such as"
            " in group %(group)s."
        )
    waiting = steps.find_waiting()
    waiting_text = ngettext(
        "This omits %(count)s later step, which stays a dead letter until you redrive it.",
        "This omits %(count)s later steps, which stay dead letters until you redrive them.",
        len(waiting),
    )
    sentences = (
        _fill(held_text, held, is_exact=steps.is_complete),
        _fill(waiting_text, waiting, is_exact=steps.is_complete),
    )
    return " ".join(filter(None, sentences))


def warn_about_freed(freed: Sequence[DeadLetterRef], *, is_exact: bool) -> str:
    """Say how many later steps a deletion frees."""
    text = ngettext(
        "This frees %(count)s later step in group %(group)s: a redrive will run it without the"
        " deleted steps.",
        "This frees %(count)s later steps, such as in group %(group)s: a redrive will run them"
        " without the deleted steps.",
        len(freed),
    )
    return _fill(text, freed, is_exact=is_exact)


def warn_about_drop(steps: DeadSteps, *, is_submitted: bool, queue: str) -> str:
    """Say how many later steps a deletion in the admin frees, and what to do with them."""
    freed = steps.find_waiting()
    if not freed:
        return ""
    sentences = [
        warn_about_freed(freed, is_exact=steps.is_complete),
        _(
            "If those were never done, delete the later steps too. If those were run again or done"
            " in another way, redrive the later steps."
        ),
    ]
    groups = sorted({ref.group for ref in freed})
    if len(groups) == 1 and steps.is_complete:
        sentences.append(_("To find them, filter Dead letters by that group."))
    elif steps.are_all_set_aside(freed):
        sentences.append(_("To find them, filter Dead letters by the reason “group”."))
    else:
        names = printable(", ".join(groups[:MAX_NAMED_GROUPS]))
        sentences.append(
            _("To find them, filter Dead letters by each of these groups: %s.") % names
        )
        if len(groups) > MAX_NAMED_GROUPS or not steps.is_complete:
            sentences.append(_advise_on_other_groups(queue, is_submitted=is_submitted))
    return " ".join(sentences)


def describe_unchecked() -> str:
    """Say that a deletion may free steps that its check didn't reach."""
    return _(
        "Not all dead letters were checked for later steps. If there are any, a redrive will run"
        " them without the deleted ones."
    )


def _advise_on_other_groups(queue: str, *, is_submitted: bool) -> str:
    if is_submitted:  # `drop` can only list the steps behind the dead letters that it deletes.
        return _(
            "For the other groups, filter by the reason “group”, and check each group's page: that"
            " list can include steps that still wait for another failure."
        )
    text = _("To list those of the other groups too, don't delete here, but with the command “%s”.")
    return text % format_short_command(queue, "drop")


def _fill(text: str, refs: Sequence[DeadLetterRef], *, is_exact: bool = True) -> str:
    if not refs:
        return ""
    count = f"{len(refs):,}" if is_exact else _("at least %s") % f"{len(refs):,}"
    return text % {"count": count, "group": printable(min(ref.group for ref in refs))}
