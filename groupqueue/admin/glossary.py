"""Definitions of the terms that the admin uses for a group's state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

GLOSSARY = {
    "due": (pgettext_lazy("state of a group", "due"), _("waiting for a worker")),
    "leased": (pgettext_lazy("state of a group", "leased"), _("being handled by a worker")),
    "parked": (
        pgettext_lazy("state of a group", "parked"),
        _("waiting for a retry, delay, rate limit, handler or paused topic"),
    ),
    "held": (pgettext_lazy("state of a group", "held"), _("paused or halted")),
    "unhandled": (
        pgettext_lazy("state of a group", "unhandled"),
        _("no worker has a handler for the first message"),
    ),
    "scheduled": (
        pgettext_lazy("state of a group", "scheduled"),
        _("waiting for a delayed first message"),
    ),
    "rate-limited": (
        pgettext_lazy("state of a group", "rate-limited"),
        _("delayed by the group's rate limit"),
    ),
    "paused": (pgettext_lazy("state of a group", "paused"), _("suspended by an operator")),
    "halted": (
        pgettext_lazy("state of a group", "halted"),
        _("blocked by a message that failed permanently"),
    ),
}
"""The label and the definition of each term."""


class LegendEntry(NamedTuple):
    """A term that is defined below a block."""

    term: str
    label: str
    definition: str


def get_legend(terms: Iterable[str]) -> list[LegendEntry]:
    """Return the given terms with their labels and definitions, in the glossary's order."""
    used = set(terms)
    return [
        LegendEntry(term, str(label), str(text))
        for term, (label, text) in GLOSSARY.items()
        if term in used
    ]
