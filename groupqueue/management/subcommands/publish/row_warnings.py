"""Find records that are valid but probably not what the user meant to publish."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from groupqueue.management.subcommands.publish.readers import NUMERIC, InputRecord

SAMPLE_ROWS = 10
# Matches integers that pandas or a spreadsheet has exported as floats.
_FLOAT_ID = re.compile(r"-?\d+[.,]0+|\d[.,]\d+[eE]\+\d+")
# Matches the missing values and formula errors that spreadsheets, pandas and databases export.
_MISSING_VALUE = re.compile(r"(?i:#?n/a|nan|null)|None|<NA>|\\N|#[A-Z/0]+[!?]")


def find_suspicious_rows(
    records: Iterator[InputRecord], group_columns: Collection[str], *, is_table: bool, limit: int
) -> tuple[list[tuple[int, str]], int]:
    """Return a list of (line number, warning) pairs, and the number of omitted warnings.

    `limit` only applies to warnings about the fields used in the group name. Other warnings are
    never omitted.
    """
    sample = list(itertools.islice(records, SAMPLE_ROWS))
    units = sample[0] if is_table and sample and _is_units_row(sample[0], sample[1:]) else None
    warnings: list[tuple[int, str]] = []
    short_rows: list[InputRecord] = []
    count = 0
    for record in itertools.chain(sample, records):
        if record.missing_cells and len(short_rows) < 2:
            short_rows.append(record)
        if record is units or not isinstance(record.payload, Mapping):
            continue
        for column in group_columns:
            if text := _check_group_field(record.payload.get(column)):
                count += 1
                if count <= limit:
                    noun = "column" if is_table else "field"
                    warnings.append((record.line, f"{noun} {column} {text}"))
    if sample and _is_exported_dead_letter(sample[0].payload):
        text = (
            "this is an export of dead letters, and each whole record becomes a payload, newest"
            " first; use `redrive` to send the messages again"
        )
        warnings.append((sample[0].line, text))
    if units:
        text = "this row has text in numeric columns; it may be a row of units, not data"
        warnings.append((units.line, text))
    if len(short_rows) == 1:  # Some programs omit the trailing empty cells of every row.
        text = "this is the only row with fewer cells than the header; it may be truncated"
        warnings.append((short_rows[0].line, text))
    return sorted(warnings), max(0, count - limit)


def _is_exported_dead_letter(payload: object) -> bool:
    return isinstance(payload, Mapping) and {"entry", "message", "reason"} <= payload.keys()


def _is_units_row(first: InputRecord, others: Sequence[InputRecord]) -> bool:
    def is_numeric(column: str) -> bool:
        cells = [str(cell) for record in others if (cell := record.payload[column])]
        return bool(cells) and all(map(NUMERIC.fullmatch, cells))

    cells = [str(cell) for column, cell in first.payload.items() if cell and is_numeric(column)]
    return bool(cells) and not any(map(NUMERIC.fullmatch, cells))


def _check_group_field(value: object) -> str:
    if not isinstance(value, str):
        return ""
    if _FLOAT_ID.fullmatch(value):
        return f"is {value!r}, which produces a different group name than the equivalent integer"
    if _MISSING_VALUE.fullmatch(value) or not any(map(str.isalnum, value)):
        return f"is {value!r}, which looks like a missing value but is used in the group name"
    return ""
