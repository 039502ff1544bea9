"""Detect the format of a JSON or CSV file and read its payloads with their line numbers."""

from __future__ import annotations

import codecs
import contextlib
import csv
import io
import itertools
import json
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, NamedTuple

from groupqueue.exceptions import InvalidArgument
from groupqueue.management.subcommands.publish.incremental_readers import (
    CODE_FENCE,
    ArrayReader,
    describe_limit,
    read_lines,
)

CSV_EXTENSIONS = (".csv", ".tsv", ".tab", ".txt")
DELIMITERS = ",;\t|"
SAMPLE_LINES = 200
MAX_TITLE_ROWS = 5
NUMERIC = re.compile(r"\W*\d[\W\d]*")
_YEAR = re.compile(r"(19|20)\d\d(-\d\d)?$")  # Years and months are plausible column names.
_EXPORT_HINT = 'export the sheet as "CSV UTF-8" with File > Save As, and publish that file'
_BINARY_FORMATS = {
    b"PK\x03\x04": "a spreadsheet workbook (such as Excel's .xlsx) or another ZIP archive;"
    f" {_EXPORT_HINT}",
    b"\xd0\xcf\x11\xe0": f"an Excel workbook (.xls, or an encrypted .xlsx); {_EXPORT_HINT}",
    b"\x1f\x8b": "compressed with gzip; decompress it first",
}
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class InputRecord(NamedTuple):
    """A payload read from a file, or the error for an invalid line."""

    line: int
    payload: Any
    error: str = ""
    missing_cells: int = 0
    """The number of cells missing from a CSV row that is shorter than the header."""


class InputFormat(NamedTuple):
    """The encoding and structure of an input file."""

    encoding: str
    delimiter: str = ""
    """The CSV delimiter. Empty for JSON."""
    header_line: int = 0
    columns: Sequence[str] = ()
    """The column names. Unnamed columns are empty strings."""
    is_array: bool = False
    """Whether the file is a single JSON array. Records are then numbered by item."""
    is_object: bool = False
    """Whether the file is a single JSON object that spans several lines."""

    @property
    def unit(self) -> str:
        """The noun used for a record in the command's output: "item" or "line"."""
        return "item" if self.is_array else "line"

    def __str__(self) -> str:
        if self.is_array or self.is_object:
            return f"a JSON {'array' if self.is_array else 'object'} in {self.encoding}"
        if not self.delimiter:
            return f"JSON lines in {self.encoding}"
        delimiter = {"\t": "tab"}.get(self.delimiter, repr(self.delimiter))
        names = ", ".join(filter(None, self.columns))
        header = f"header on line {self.header_line}: {names}"
        return f"CSV in {self.encoding}, delimiter {delimiter}, {header}"


def detect_format(
    file: BinaryIO,
    *,
    name: str,
    format_name: str | None,
    encoding: str | None,
    delimiter: str | None,
    header_line: int | None,
    required_columns: Collection[str],
    max_length: int,
) -> InputFormat:
    """Detect the parts of a file's format that weren't specified.

    `required_columns` helps to locate the CSV header. `max_length` is the maximum length of a
    record in characters.

    Raises:
        InvalidArgument: If the header or delimiter is ambiguous, or a column name is repeated.
    """
    detected = _detect_encoding(file, encoding)
    if format_name == "json" or not (format_name or name.lower().endswith(CSV_EXTENSIONS)):
        is_document = format_name == "json" or name.lower().endswith(".json")
        with _open_text(file, detected) as text:
            if _is_object(text, max_length):
                return InputFormat(detected, is_object=True)
        with _open_text(file, detected) as text:
            return InputFormat(
                detected, is_array=_is_array(text, max_length, is_document=is_document)
            )
    if format_name in ("lines", "jsonl", "array"):
        return InputFormat(detected, is_array=format_name == "array")
    csv.field_size_limit(min(max_length, 2**31 - 1))
    offset = max(0, (header_line or 1) - 1)
    with _open_text(file, detected) as text:
        sample = _read_sample(text, offset, max_length)
    first_line = sample[0].strip().lower() if sample else ""
    if len(first_line) == 5 and first_line.startswith("sep="):  # Excel's delimiter declaration.
        delimiter, sample[0] = delimiter or first_line[4], "\n"
    delimiter = delimiter or _detect_delimiter(sample[offset:])
    rows = {line: row for line, row, _ in _read_rows(sample, delimiter) if any(row)}
    if header_line is None:
        header_line = _detect_header_line(
            rows, _most_common_width(sample, delimiter)[1], required_columns
        )
    columns = _parse_header(header_line, rows.get(header_line, []))
    return InputFormat(detected, delimiter, header_line, match_columns(columns, required_columns))


def match_columns(columns: Sequence[str], names: Collection[str]) -> list[str]:
    """Rename columns to their case-insensitive matches in `names`, skipping ambiguous matches."""
    counts = Counter(map(str.casefold, columns))

    def normalize_case(column: str) -> str:
        matches = [name for name in names if name.casefold() == column.casefold()]
        return matches[0] if len(matches) == counts[column.casefold()] == 1 else column

    return list(map(normalize_case, columns))


def read_records(
    file: BinaryIO, input_format: InputFormat, *, max_length: int, as_json: Collection[str] = ()
) -> Iterator[InputRecord]:
    """Yield a file's records from the beginning, skipping blank lines.

    A CSV row becomes a dict of stripped strings. Columns listed in `as_json` are parsed as JSON.
    """
    file.seek(0)
    with _open_text(file, input_format.encoding) as text:
        if input_format.is_array:
            yield from itertools.starmap(InputRecord, enumerate(ArrayReader(text, max_length), 1))
            return
        if input_format.is_object:
            yield _read_json(1, _remove_fences(text.read()))
            return
        if not input_format.delimiter:
            for number, content in enumerate(read_lines(text, max_length), 1):
                if len(content) > max_length:
                    yield InputRecord(number, None, describe_limit(max_length))
                elif _is_content(content):
                    yield _read_json(number, content)
            return
        lines = read_lines(text, max_length)
        for line, row, problem in _read_rows(lines, input_format.delimiter, max_length):
            if problem:
                yield InputRecord(line, None, problem)
            elif line > input_format.header_line and any(row):
                yield _read_row(line, row, input_format.columns, as_json)


# Text -----------------------------------------------------------------------------------


def _detect_encoding(file: BinaryIO, encoding: str | None) -> str:
    file.seek(0)
    start = file.read(4)
    for signature, description in _BINARY_FORMATS.items():
        if start.startswith(signature):
            raise InvalidArgument(f"the file is {description}")
    detected = next((name for bom, name in _BYTE_ORDER_MARKS if start.startswith(bom)), "")
    if encoding and not detected:  # A byte order mark takes precedence over --encoding.
        detected = encoding
    if not detected:  # Null bytes indicate UTF-16.
        detected = "utf-16-be" if start[:1] == b"\0" else "utf-16-le" if b"\0" in start else "utf-8"
    try:
        codecs.getincrementaldecoder(detected)
        io.TextIOWrapper(io.BytesIO(), detected).close()  # Rejects binary codecs such as base64.
    except LookupError:
        raise InvalidArgument(
            f"unknown encoding {detected!r}; use a name such as cp1252 or utf-16"
        ) from None
    return detected


@contextlib.contextmanager
def _open_text(file: BinaryIO, encoding: str) -> Iterator[io.TextIOWrapper]:
    """Read a binary file as text from the beginning, without closing it afterwards."""
    file.seek(0)
    text = io.TextIOWrapper(file, encoding, newline="")
    try:
        yield text
    except UnicodeError as error:
        text.detach()
        raise InvalidArgument(
            f"line {_undecodable_line(file, encoding)} is not valid {encoding}; specify the"
            " encoding (files from Excel or Windows often need --encoding cp1252)"
        ) from error
    finally:
        with contextlib.suppress(ValueError):  # Already detached.
            text.detach()


def _undecodable_line(file: BinaryIO, encoding: str) -> int:
    """Return the number of the first line that can't be decoded."""
    file.seek(0)
    decoder, number = codecs.getincrementaldecoder(encoding)(), 1
    while line := file.readline(2**16):
        try:
            number += decoder.decode(line).count("\n")
        except UnicodeError:
            break
    return number


# JSON -----------------------------------------------------------------------------------


def _is_array(text: io.TextIOWrapper, max_length: int, *, is_document: bool) -> bool:
    """Return whether a file is a JSON array.

    A file that consists of one line with an array is ambiguous: it could also be JSON Lines with a
    single payload. It only counts as a JSON array if `is_document` is true.
    """
    lines = filter(_is_content, read_lines(text, max_length))
    first = next(lines, "")
    if not first.lstrip().startswith("["):
        return False
    if len(first) > max_length or not _read_json(1, first).error:
        return is_document and next(lines, None) is None
    if first.strip() == "[":
        return True
    text.seek(0)
    try:
        for _ in ArrayReader(text, max_length):
            pass
    except InvalidArgument:
        return False
    return True


def _is_object(text: io.TextIOWrapper, max_length: int) -> bool:
    first = next(filter(_is_content, read_lines(text, max_length)), "")
    if len(first) > max_length or not first.lstrip().startswith("{"):
        return False
    if not _read_json(1, first).error:
        return False
    content = first + text.read(max_length)
    if len(content) > max_length and first.strip() == "{":
        raise InvalidArgument(f"the JSON object is {describe_limit(max_length)}")
    return len(content) <= max_length and not _read_json(1, _remove_fences(content)).error


def _is_content(line: str) -> bool:
    return bool((stripped := line.strip()) and not CODE_FENCE.fullmatch(stripped))


def _remove_fences(content: str) -> str:
    return "".join(filter(_is_content, io.StringIO(content, newline="")))


def _read_json(number: int, line: str) -> InputRecord:
    try:
        return InputRecord(number, json.loads(line))
    except json.JSONDecodeError as error:  # The error's line number is relative to the record.
        reason = error.msg.removesuffix(" at").removesuffix(" starting")
        return InputRecord(number, None, f"invalid JSON: {reason} at column {error.pos + 1}")
    except (ValueError, RecursionError) as error:
        return InputRecord(number, None, f"invalid JSON: {error}")


# CSV ------------------------------------------------------------------------------------


def _read_sample(text: io.TextIOWrapper, offset: int, max_length: int) -> list[str]:
    """Return the lines from which the delimiter and header are detected."""
    sample: list[str] = []
    length = 0
    for line in itertools.islice(read_lines(text, max_length), offset + SAMPLE_LINES):
        sample.append(line)
        if len(line) > max_length:
            raise InvalidArgument(f"line {len(sample)} is {describe_limit(max_length)}")
        length += len(line)
        if length > max_length and len(sample) > offset:
            break
    return sample


def _read_rows(
    lines: Iterable[str], delimiter: str, max_length: int | None = None
) -> Iterator[tuple[int, list[str], str]]:
    """Yield (first line number, cells, error) for each row."""
    line = length = 0

    def measure(content: str) -> str:
        nonlocal length
        length += len(content)
        if max_length and length > max_length:  # The row can't be skipped without parsing it.
            raise InvalidArgument(f"the row on line {line} is {describe_limit(max_length)}")
        return content

    reader = csv.reader(
        map(measure, lines), delimiter=delimiter, strict=True, skipinitialspace=delimiter != " "
    )
    while True:
        line, length = reader.line_num + 1, 0
        try:
            row = [cell.strip() for cell in next(reader)]
            yield line, [] if len(row) == 1 and CODE_FENCE.fullmatch(row[0]) else row, ""
        except StopIteration:
            return
        except csv.Error as error:
            yield line, [], f"invalid CSV: {error}"


def _width(row: Sequence[str]) -> int:
    """Return the number of cells, ignoring the trailing empty ones that spreadsheets add."""
    return max((number for number, cell in enumerate(row, 1) if cell), default=0)


def _most_common_width(sample: Sequence[str], delimiter: str) -> tuple[int, int]:
    """Return the most common number of cells per row, as (number of rows, number of cells)."""
    widths = Counter(_width(row) for _, row, _ in _read_rows(sample, delimiter))
    widths.pop(0, None)
    return max(((count, width) for width, count in widths.items()), default=(0, 0))


def _detect_delimiter(sample: Sequence[str]) -> str:
    """Return the delimiter that splits the most rows into the same number of cells."""
    scores = {delimiter: _most_common_width(sample, delimiter) for delimiter in DELIMITERS}
    scores = {delimiter: score for delimiter, score in scores.items() if score[1] > 1}
    best = [delimiter for delimiter, score in scores.items() if score == max(scores.values())]
    if len(best) > 1:
        raise InvalidArgument(
            f"the delimiter could be {' or '.join(map(repr, best))}; use --delimiter to specify it"
        )
    return best[0] if best else ","


def _detect_header_line(
    rows: Mapping[int, Sequence[str]], width: int, required_columns: Collection[str]
) -> int:
    """Return the line number of the header.

    The header is the first row that has the required columns, or else the first row that isn't a
    title. A wrong guess would lose a row and mislabel the others, so InvalidArgument is raised if
    the header is ambiguous.
    """
    if not rows:
        raise InvalidArgument("no header found; the first row must contain the column names")
    folded = set(map(str.casefold, required_columns))
    matching = [
        line for line, row in rows.items() if required_columns and set(required_columns) <= set(row)
    ] or [line for line, row in rows.items() if folded and folded <= set(map(str.casefold, row))]
    first, *others = matching or [
        line for line, row in rows.items() if _width(row) >= min(width, 2)
    ]
    for line in others[:MAX_TITLE_ROWS]:
        is_wider = bool(matching) and _width(rows[line]) > _width(rows[first])
        if rows[line] != rows[first] and (is_wider or _looks_like_header(line, rows, first)):
            raise InvalidArgument(
                f"the header could be line {first} or line {line}; use --header-line to specify it"
            )
    is_below_values = any(NUMERIC.fullmatch(row[0]) for line, row in rows.items() if line < first)
    has_values = any(NUMERIC.fullmatch(cell) and not _YEAR.match(cell) for cell in rows[first])
    if is_below_values or (has_values and not matching):
        raise InvalidArgument(
            f"line {first} may not be the header; use --header-line to specify the header's line"
            " number, or add a header row"
        )
    return first


def _looks_like_header(line: int, rows: Mapping[int, Sequence[str]], first: int) -> bool:
    """Return whether a row looks like a header, based on its cells and the surrounding rows."""
    names = rows[line][: _width(rows[line])]
    if not all(names) or len(set(names)) < len(names) or any(map(NUMERIC.fullmatch, names)):
        return False
    between = [row for number, row in rows.items() if first < number < line]
    if not between and line > first + 1 and line + 1 in rows:
        return True
    below = [row for number, row in rows.items() if number > line]

    def numeric_flags(sample: Iterable[Sequence[str]], column: int) -> set[bool]:
        cells = (row[column] for row in sample if column < len(row))
        return {bool(NUMERIC.fullmatch(cell)) for cell in cells if cell}

    return any(
        numeric_flags(below, column) == {True} and True not in numeric_flags(between, column)
        for column in range(len(names))
    )


def _parse_header(line: int, row: Sequence[str]) -> Sequence[str]:
    if not row:
        raise InvalidArgument(f"line {line} has no column names")
    columns = row[: _width(row)]
    duplicates = [name for name, count in Counter(filter(None, columns)).items() if count > 1]
    if duplicates:
        raise InvalidArgument(f"line {line} has a duplicate column {duplicates[0]!r}")
    return columns


def _read_row(
    line: int, row: Sequence[str], columns: Sequence[str], as_json: Collection[str]
) -> InputRecord:
    # In concatenated files, a repeated header may start with a byte order mark.
    cells = [cell.lstrip("\ufeff").strip('"').casefold() for cell in row[: _width(row)]]
    if cells == list(map(str.casefold, columns)):
        return InputRecord(line, None, "repeated header row")
    payload: dict[str, Any] = {}
    for number, (name, cell) in enumerate(itertools.zip_longest(columns, row, fillvalue=""), 1):
        is_row_number = number == 1 and cell.isdecimal()  # pandas and R export an index column.
        if not name and cell and not is_row_number:
            return InputRecord(line, None, f"column {number} has a value but no name in the header")
        if name in as_json:
            try:
                payload[name] = json.loads(cell) if cell else None
            except (ValueError, RecursionError):
                return InputRecord(line, None, f"invalid JSON in column {name}: {cell[:50]!r}")
        elif name:
            payload[name] = cell
    return InputRecord(line, payload, missing_cells=max(0, len(columns) - len(row)))
