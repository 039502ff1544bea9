"""Script calls that check and repair a shard's data."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.calls.common import (
    Argument,
    Reply,
    ScriptCall,
    encode_name,
    pairs_to_dict,
    validate_batch_size,
    validate_limit,
)

MAX_AUDITED_PER_CALL = 100
# Must match is_integer in lua/common/_values.lua.
_INTEGER = re.compile(rb"(?=.{0,17}\Z)(?:-?\d+)?")


class FaultRow(NamedTuple):
    """A fault as reported by the scripts."""

    name: str
    """The affected group, message, worker or key."""
    code: str
    detail: str


class SurveyPage(NamedTuple):
    """A page of a shard's data. The last page has the cursor "0"."""

    cursor: str
    faults: list[FaultRow]
    """Faults in the keys on this page."""
    names: list[str]
    """The groups, messages or workers to check."""
    messages: int
    """The number of messages in the groups on this page."""
    backlog: int | None
    """The tier's stored message count, or None if it isn't an integer."""
    concurrent_groups: list[str]
    """The concurrent groups on this page that have subgroups."""


class CheckResult(NamedTuple):
    """The faults found by an audit call or fixed by a repair call."""

    checked: int
    """The number of names checked so far. The remaining names require another call."""
    faults: list[FaultRow]


def survey(prefix: str, source: str, cursor: str = "0", limit: int = 500) -> ScriptCall[SurveyPage]:
    """Scan one page of a shard's data.

    The result lists the faulty keys, and the names to pass to `check_integrity` for further checks.
    """

    def decode(reply: Reply) -> SurveyPage:
        fields = pairs_to_dict(reply)
        backlog = fields["backlog"]
        return SurveyPage(
            fields["cursor"].decode(),
            _decode_faults(fields["faults"]),
            [name.decode(errors="surrogateescape") for name in fields["names"]],
            fields["messages"],
            int(backlog or 0) if _INTEGER.fullmatch(backlog) else None,
            [group.decode(errors="surrogateescape") for group in fields["wide"]],
        )

    arguments = (encode_name(source), cursor, validate_limit(limit))
    return ScriptCall("survey", prefix, arguments, decode, repeatable=True)


def check_integrity(prefix: str, kind: str, names: Sequence[str]) -> ScriptCall[CheckResult]:
    """Check the integrity of up to 100 named objects of one kind, such as groups or messages."""
    return _build_check("check_integrity", prefix, kind, names)


def repair(prefix: str, kind: str, names: Sequence[str]) -> ScriptCall[CheckResult]:
    """Check and repair objects atomically. The result lists the repaired faults."""
    return _build_check("repair", prefix, kind, names)


def _build_check(
    script: str, prefix: str, kind: str, names: Sequence[str]
) -> ScriptCall[CheckResult]:
    validate_batch_size(names, MAX_AUDITED_PER_CALL, "names")
    arguments: list[Argument] = [encode_name(kind), len(names), *map(encode_name, names)]
    return ScriptCall(
        script,
        prefix,
        arguments,
        lambda reply: CheckResult(reply[0], _decode_faults(reply[1])),
        repeatable=True,
    )


def _decode_faults(rows: list[list[bytes]]) -> list[FaultRow]:
    return [FaultRow(*(part.decode(errors="surrogateescape") for part in row)) for row in rows]
