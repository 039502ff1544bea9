"""Suggest `--as-json` for the CSV columns that a handler doesn't accept as strings."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from groupqueue.common.manage_command import quote_argument
from groupqueue.core.payload_types import PayloadConverter, PayloadMismatch
from groupqueue.core.text_formatting import printable
from groupqueue.management.subcommands.publish.readers import InputRecord

MAX_ROWS = 100


def suggest_as_json(
    records: Iterable[InputRecord], read_payload: PayloadConverter, as_json: Collection[str]
) -> list[str]:
    """Return a line that names the options to add, if a table's first rows need any."""
    columns: list[str] = []
    for record in itertools.islice(records, MAX_ROWS):
        if not record.error:
            columns += _find_json_columns(record.payload, read_payload, as_json)
    if not columns:
        return []
    options = " ".join(f"--as-json {quote_argument(column)}" for column in dict.fromkeys(columns))
    return [printable(f"CSV cells are strings, but the handler needs other types. Add {options}")]


def _find_json_columns(
    row: Mapping[str, Any], read_payload: PayloadConverter, as_json: Collection[str]
) -> list[str]:
    """Return the columns whose errors go away when their cells are parsed."""
    parsed = {}
    for name, cell in row.items():
        if name not in as_json:
            with contextlib.suppress(ValueError, RecursionError):
                parsed[name] = json.loads(cell or "null")

    # msgspec only reports the first error, so correct one column at a time.
    payload = dict(row)
    columns = []
    error = _get_error(payload, read_payload)
    while column := next((name for name in parsed if _is_named(name, error)), None):
        payload[column] = parsed.pop(column)
        error = _get_error(payload, read_payload)
        if not _is_named(column, error):
            columns.append(column)
    return columns


def _get_error(payload: Mapping[str, Any], read_payload: PayloadConverter) -> str:
    try:
        read_payload(payload)
    except PayloadMismatch as error:
        return str(error)
    return ""


def _is_named(column: str, error: str) -> bool:
    """msgspec names a field as in "at `$.total`", and pydantic as in "; total: "."""
    name = re.escape(column)
    return bool(re.search(rf"`\$\.{name}`|[:;] {name}[:.]", error))
