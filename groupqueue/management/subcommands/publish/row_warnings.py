"""Find CSV rows that are valid but probably not what the user meant to publish."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterator, Sequence

from groupqueue.management.subcommands.publish.readers import NUMERIC, InputRecord

SAMPLE_ROWS = 10
# Matches integers that pandas or a spreadsheet has exported as floats.
_FLOAT_ID = re.compile(r"-?\d+[.,]0+|\d[.,]\d+[eE]\+\d+")


def find_suspicious_rows(
    records: Iterator[InputRecord], group_columns: Collection[str]
) -> Iterator[tuple[int, str]]:
    """Yield a line number and a warning for each suspicious record of a CSV file."""
    sample = list(itertools.islice(records, SAMPLE_ROWS))
    units = sample[0] if sample and _is_units_row(sample[0], sample[1:]) else None
    if units:
        yield units.line, "this looks like a row of units: it has text in numeric columns"
    short_rows: list[InputRecord] = []
    for record in itertools.chain(sample, records):
        if record.missing_cells and len(short_rows) < 2:
            short_rows.append(record)
        for column in group_columns:
            if record is not units and (text := _check_group_field(record.payload.get(column))):
                yield record.line, f"column {column} {text}"
    if len(short_rows) == 1:  # Some programs omit the trailing empty cells of every row.
        yield short_rows[0].line, "only this row has fewer cells than the header; is it truncated?"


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
    if not any(map(str.isalnum, value)):
        return f"is {value!r}, which looks like a placeholder but is used in the group name"
    return ""
