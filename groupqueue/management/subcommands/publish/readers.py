"""How does a file, as people save it, become payloads, each with the number of its line?"""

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

TABLES = (".csv", ".tsv", ".tab", ".txt")
DELIMITERS = ",;\t|"
LINES_LOOKED_AT = 200
MOST_CELL_CHARACTERS = 2**24
MOST_TITLE_ROWS = 5
_FIGURE = re.compile(r"\W*\d[\W\d]*")
_YEAR = re.compile(r"(19|20)\d\d(-\d\d)?$")  # as columns may be called
_FENCE = re.compile(r"(```+|~~~+) ?\w*")
_BEGINNINGS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class InputRecord(NamedTuple):
    """One payload of a file, or why there is none."""

    line: int
    payload: Any
    fault: str = ""


class InputFormat(NamedTuple):
    """How a file is written."""

    encoding: str
    delimiter: str = ""
    """Between the cells of a table; empty for JSON lines."""
    header_line: int = 0
    columns: Sequence[str] = ()
    """The names in the header; a column without one is empty."""
    is_array: bool = False
    """Whether the file is one JSON array, whose items are numbered in place of lines."""
    is_object: bool = False
    """Whether the file is one JSON object over several lines."""

    @property
    def unit(self) -> str:
        """What the numbers of records count."""
        return "item" if self.is_array else "line"

    def __str__(self) -> str:
        if self.is_array or self.is_object:
            return f"a JSON {'array' if self.is_array else 'object'} in {self.encoding}"
        if not self.delimiter:
            return f"JSON lines in {self.encoding}"
        shown = {"\t": "tabs"}.get(self.delimiter, repr(self.delimiter))
        names = ", ".join(filter(None, self.columns))
        return f"a table in {self.encoding} with {shown}; line {self.header_line} names {names}"


def layout_of(
    file: BinaryIO,
    *,
    name: str,
    form: str | None,
    encoding: str | None,
    delimiter: str | None,
    header_line: int | None,
    needed: Collection[str],
) -> InputFormat:
    """Find out how a file is written, as far as it is not said; a table has the columns `needed`.

    Raises InvalidArgument for a table whose columns cannot be told, or have the same name.
    """
    found = _encoding_of(file, encoding)
    if form is None and not name.lower().endswith(TABLES):
        with _text(file, found) as text:
            if _is_object(text):
                return InputFormat(found, is_object=True)
        with _text(file, found) as text:
            return InputFormat(found, is_array=_is_array(text, name))
    if form in ("lines", "array"):
        return InputFormat(found, is_array=form == "array")
    above = max(0, (header_line or 1) - 1)
    with _text(file, found) as text:
        sample = list(itertools.islice(text, above + LINES_LOOKED_AT))
    announced = sample[0].strip().lower() if sample else ""
    if len(announced) == 5 and announced.startswith("sep="):  # Excel's own way to say it
        delimiter, sample[0] = delimiter or announced[4], "\n"
    delimiter = delimiter or _likeliest_delimiter(sample[above:])
    rows = {line: row for line, row, _ in _rows(sample, delimiter) if any(row)}
    if header_line is None:
        header_line = _header_line(rows, _usual_width(sample, delimiter)[1], needed)
    return InputFormat(
        found, delimiter, header_line, _columns(header_line, rows.get(header_line, []))
    )


def records(
    file: BinaryIO, layout: InputFormat, *, as_json: Collection[str] = ()
) -> Iterator[InputRecord]:
    """Yield the payloads of a file from its first line on; empty lines are left out.

    A row of a table becomes a dict of texts, without the spaces around them. Those of the columns
    `as_json` are read as JSON, such as numbers.
    """
    file.seek(0)
    with _text(file, layout.encoding) as text:
        if layout.is_array:
            yield from itertools.starmap(InputRecord, enumerate(_read_array(text.read()), 1))
            return
        if layout.is_object:
            yield _read_json(1, text.read())
            return
        if not layout.delimiter:
            for number, written in enumerate(text, 1):
                if written.strip():
                    yield _read_json(number, written)
            return
        for line, row, fault in _rows(text, layout.delimiter):
            if fault:
                yield InputRecord(line, None, fault)
            elif line > layout.header_line and any(row):
                yield _read_row(line, row, layout.columns, as_json)


# Text -----------------------------------------------------------------------------------


def _encoding_of(file: BinaryIO, encoding: str | None) -> str:
    file.seek(0)
    start = file.read(4)
    found = next((name for bom, name in _BEGINNINGS if start.startswith(bom)), "")
    if encoding and not found:  # a file that says it itself is right
        found = encoding
    if not found:  # text has zeros in UTF-16 alone
        found = "utf-16-be" if start[:1] == b"\0" else "utf-16-le" if b"\0" in start else "utf-8"
    try:
        codecs.getincrementaldecoder(found)
        io.TextIOWrapper(io.BytesIO(), found).close()  # some encodings are not of text
    except LookupError:
        raise InvalidArgument(f"{found!r} is no encoding such as cp1252 or utf-16") from None
    return found


@contextlib.contextmanager
def _text(file: BinaryIO, encoding: str) -> Iterator[io.TextIOWrapper]:
    """Read a file as text from its beginning, and leave it open."""
    file.seek(0)
    text = io.TextIOWrapper(file, encoding, newline="")
    try:
        yield text
    except UnicodeError as error:
        text.detach()
        raise InvalidArgument(
            f"line {_undecodable_line(file, encoding)} is not {encoding}: say which encoding it is;"
            " files of Excel and Windows are often --encoding cp1252"
        ) from error
    finally:
        with contextlib.suppress(ValueError):  # it is detached
            text.detach()


def _undecodable_line(file: BinaryIO, encoding: str) -> int:
    """Return the number of the first line that cannot be read."""
    file.seek(0)
    decoder, number = codecs.getincrementaldecoder(encoding)(), 1
    for line in file:
        try:
            number += decoder.decode(line).count("\n")
        except UnicodeError:
            break
    return number


# JSON -----------------------------------------------------------------------------------


def _is_array(text: io.TextIOWrapper, name: str) -> bool:
    """Say whether a file is one array. A single line may be a JSON line too: the name decides."""
    lines = filter(str.strip, text)
    first = next(lines, "").strip()
    if not first.startswith("["):
        return False
    if _read_json(1, first).fault:
        return first == "[" or not _read_json(1, first + text.read()).fault
    return name.lower().endswith(".json") and next(lines, None) is None


def _is_object(text: io.TextIOWrapper) -> bool:
    first = next(filter(str.strip, text), "").lstrip()
    if not (first.startswith("{") and _read_json(1, first).fault):
        return False
    return not _read_json(1, first + text.read()).fault


def _read_array(written: str) -> list[Any]:
    _, items, fault = _read_json(1, written)
    if not isinstance(items, list):
        raise InvalidArgument(f"the file is not one array: {fault or 'it does not begin with ['}")
    return items


def _read_json(number: int, line: str) -> InputRecord:
    try:
        return InputRecord(number, json.loads(line))
    except (ValueError, RecursionError) as error:
        return InputRecord(number, None, f"it is no JSON: {error}")


# Tables ---------------------------------------------------------------------------------


def _rows(lines: Iterable[str], delimiter: str) -> Iterator[tuple[int, list[str], str]]:
    """Yield each row with the number of its first line, or what is wrong with it."""
    csv.field_size_limit(MOST_CELL_CHARACTERS)
    reader = csv.reader(lines, delimiter=delimiter, strict=True, skipinitialspace=delimiter != " ")
    while True:
        line = reader.line_num + 1
        try:
            row = [cell.strip() for cell in next(reader)]
            yield line, [] if len(row) == 1 and _FENCE.fullmatch(row[0]) else row, ""
        except StopIteration:
            return
        except csv.Error as error:
            yield line, [], f"its quotation marks or characters are wrong: {error}"


def _width(row: Sequence[str]) -> int:
    """Return how many columns a row fills; a spreadsheet adds empty ones."""
    return max((number for number, cell in enumerate(row, 1) if cell), default=0)


def _usual_width(sample: Sequence[str], delimiter: str) -> tuple[int, int]:
    """Return how many rows have the most usual width, and that width."""
    widths = Counter(_width(row) for _, row, _ in _rows(sample, delimiter))
    widths.pop(0, None)
    return max(((count, width) for width, count in widths.items()), default=(0, 0))


def _likeliest_delimiter(sample: Sequence[str]) -> str:
    """Return the one that gives most rows the same number of cells, more than one."""
    found = {each: _usual_width(sample, each) for each in DELIMITERS}
    found = {each: usual for each, usual in found.items() if usual[1] > 1}
    best = [each for each, usual in found.items() if usual == max(found.values())]
    if len(best) > 1:
        raise InvalidArgument(f"columns may end at {' or '.join(map(repr, best))}: say --delimiter")
    return best[0] if best else ","


def _header_line(rows: Mapping[int, Sequence[str]], width: int, needed: Collection[str]) -> int:
    """Find the first row with the names needed, else the first below titles of one cell.

    A wrong guess would lose a row and misname all others, so any doubt raises InvalidArgument.
    """
    if not rows:
        raise InvalidArgument("no line names the columns: the first row of a table has to")
    naming = [line for line, row in rows.items() if needed and set(needed) <= set(row)]
    first, *others = naming or [line for line, row in rows.items() if _width(row) >= min(width, 2)]
    for line in others[:MOST_TITLE_ROWS]:
        is_wider = bool(naming) and _width(rows[line]) > _width(rows[first])
        if rows[line] != rows[first] and (is_wider or _looks_like_header(line, rows, first)):
            raise InvalidArgument(
                f"line {first} or line {line} may name the columns: say which by --header-line"
            )
    is_below_values = any(_FIGURE.fullmatch(row[0]) for line, row in rows.items() if line < first)
    has_values = any(_FIGURE.fullmatch(cell) and not _YEAR.match(cell) for cell in rows[first])
    if is_below_values or (has_values and not naming):
        raise InvalidArgument(
            f"it is not certain that the table begins with a header in line {first}: say which"
            " line names the columns by --header-line, or add one that does"
        )
    return first


def _looks_like_header(line: int, rows: Mapping[int, Sequence[str]], first: int) -> bool:
    """Say whether a row of distinct words is set off from a title, or stands above figures."""
    names = rows[line][: _width(rows[line])]
    if not all(names) or len(set(names)) < len(names) or any(map(_FIGURE.fullmatch, names)):
        return False
    between = [row for number, row in rows.items() if first < number < line]
    if not between and line > first + 1 and line + 1 in rows:
        return True
    below = [row for number, row in rows.items() if number > line]

    def figures(some: Iterable[Sequence[str]], column: int) -> set[bool]:
        cells = (row[column] for row in some if column < len(row))
        return {bool(_FIGURE.fullmatch(cell)) for cell in cells if cell}

    return any(
        figures(below, column) == {True} and True not in figures(between, column)
        for column in range(len(names))
    )


def _columns(line: int, row: Sequence[str]) -> Sequence[str]:
    if not row:
        raise InvalidArgument(f"line {line} names no columns")
    columns = row[: _width(row)]
    twice = [name for name, count in Counter(filter(None, columns)).items() if count > 1]
    if twice:
        raise InvalidArgument(f"line {line} names two columns {twice[0]!r}")
    return columns


def _read_row(
    line: int, row: Sequence[str], columns: Sequence[str], as_json: Collection[str]
) -> InputRecord:
    # Files that were joined may each have begun with a byte order mark.
    if [cell.lstrip("\ufeff").strip('"') for cell in row[: _width(row)]] == list(columns):
        return InputRecord(line, None, "it repeats the header")
    payload: dict[str, Any] = {}
    for number, (name, cell) in enumerate(itertools.zip_longest(columns, row, fillvalue=""), 1):
        is_row_number = number == 1 and cell.isdecimal()  # as pandas and R write them
        if not name and cell and not is_row_number:
            return InputRecord(line, None, f"its cell {number} is in no column of the header")
        if name in as_json:
            try:
                payload[name] = json.loads(cell) if cell else None
            except (ValueError, RecursionError):
                return InputRecord(line, None, f"its {name} is no JSON: {cell[:50]!r}")
        elif name:
            payload[name] = cell
    return InputRecord(line, payload)
