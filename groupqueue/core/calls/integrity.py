"""What does an audit ask of a shard?"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.base import (
    Argument,
    Call,
    Reply,
    check_number,
    checked_limit,
    named,
    sent,
)

MAX_AUDITED_PER_CALL = 100
# The same numbers as for the scripts: see is_whole_number in lua/common/_values.lua.
_WHOLE_NUMBER = re.compile(rb"(?=.{0,17}\Z)(?:-?\d+)?")


class FaultRow(NamedTuple):
    """One fault as the scripts answer it."""

    name: str
    """The group, message, worker or key that has the fault."""
    word: str
    detail: str


class Page(NamedTuple):
    """A page of a shard's data: go on with the cursor until it is "0"."""

    cursor: str
    faults: list[FaultRow]
    """What is wrong with the page's keys."""
    names: list[str]
    """The groups, messages or workers to check."""
    messages: int
    """How many messages the page's groups have."""
    backlog: int | None
    """How many messages the tier has by the shard's own count; None if that is no number."""
    wide: list[str]
    """The wide groups on the page that have started messages."""


class Judged(NamedTuple):
    """What an audit found, or a repair mended."""

    done: int
    """How many of the names were checked, from the first on; ask again for the others."""
    faults: list[FaultRow]


def survey(prefix: str, source: str, cursor: str = "0", limit: int = 500) -> Call[Page]:
    """List a page of a shard's data; checks the keys, but no groups and messages."""

    def decode(reply: Reply) -> Page:
        told = named(reply)
        backlog = told["backlog"]
        return Page(
            told["cursor"].decode(),
            _fault_rows(told["faults"]),
            [name.decode(errors="surrogateescape") for name in told["names"]],
            told["messages"],
            int(backlog or 0) if _WHOLE_NUMBER.fullmatch(backlog) else None,
            [group.decode(errors="surrogateescape") for group in told["wide"]],
        )

    arguments = (sent(source), cursor, checked_limit(limit))
    return Call("survey", prefix, arguments, decode, repeatable=True)


def audit(prefix: str, kind: str, names: Sequence[str]) -> Call[Judged]:
    """Check up to 100 groups, messages or others of one kind by name; see the script."""
    return _judging("audit", prefix, kind, names)


def repair(prefix: str, kind: str, names: Sequence[str]) -> Call[Judged]:
    """Check and mend in one step; the result says what was mended."""
    return _judging("repair", prefix, kind, names)


def _judging(script: str, prefix: str, kind: str, names: Sequence[str]) -> Call[Judged]:
    check_number(names, MAX_AUDITED_PER_CALL, "names")
    arguments: list[Argument] = [sent(kind), len(names), *map(sent, names)]
    return Call(
        script,
        prefix,
        arguments,
        lambda reply: Judged(reply[0], _fault_rows(reply[1])),
        repeatable=True,
    )


def _fault_rows(rows: list[list[bytes]]) -> list[FaultRow]:
    return [FaultRow(*(part.decode(errors="surrogateescape") for part in row)) for row in rows]
