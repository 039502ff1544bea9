"""What does an audit ask of a shard?"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.base import (
    Argument,
    Reply,
    ScriptCall,
    encode_name,
    pairs_to_dict,
    validate_batch_size,
    validate_limit,
)

MAX_AUDITED_PER_CALL = 100
# The same numbers as for the scripts: see is_integer in lua/common/_values.lua.
_WHOLE_NUMBER = re.compile(rb"(?=.{0,17}\Z)(?:-?\d+)?")


class FaultRow(NamedTuple):
    """One fault as the scripts answer it."""

    name: str
    """The group, message, worker or key that has the fault."""
    word: str
    detail: str


class SurveyPage(NamedTuple):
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


class CheckResult(NamedTuple):
    """What an audit found, or a repair mended."""

    done: int
    """How many of the names were checked, from the first on; ask again for the others."""
    faults: list[FaultRow]


def survey(prefix: str, source: str, cursor: str = "0", limit: int = 500) -> ScriptCall[SurveyPage]:
    """List a page of a shard's data; checks the keys, but no groups and messages."""

    def decode(reply: Reply) -> SurveyPage:
        told = pairs_to_dict(reply)
        backlog = told["backlog"]
        return SurveyPage(
            told["cursor"].decode(),
            _fault_rows(told["faults"]),
            [name.decode(errors="surrogateescape") for name in told["names"]],
            told["messages"],
            int(backlog or 0) if _WHOLE_NUMBER.fullmatch(backlog) else None,
            [group.decode(errors="surrogateescape") for group in told["wide"]],
        )

    arguments = (encode_name(source), cursor, validate_limit(limit))
    return ScriptCall("survey", prefix, arguments, decode, repeatable=True)


def audit(prefix: str, kind: str, names: Sequence[str]) -> ScriptCall[CheckResult]:
    """Check up to 100 groups, messages or others of one kind by name; see the script."""
    return _judging("audit", prefix, kind, names)


def repair(prefix: str, kind: str, names: Sequence[str]) -> ScriptCall[CheckResult]:
    """Check and mend in one step; the result says what was mended."""
    return _judging("repair", prefix, kind, names)


def _judging(script: str, prefix: str, kind: str, names: Sequence[str]) -> ScriptCall[CheckResult]:
    validate_batch_size(names, MAX_AUDITED_PER_CALL, "names")
    arguments: list[Argument] = [encode_name(kind), len(names), *map(encode_name, names)]
    return ScriptCall(
        script,
        prefix,
        arguments,
        lambda reply: CheckResult(reply[0], _fault_rows(reply[1])),
        repeatable=True,
    )


def _fault_rows(rows: list[list[bytes]]) -> list[FaultRow]:
    return [FaultRow(*(part.decode(errors="surrogateescape") for part in row)) for row in rows]
