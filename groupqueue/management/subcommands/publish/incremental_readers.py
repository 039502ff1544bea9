"""Read lines and JSON arrays incrementally to limit memory use."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, TextIO

from groupqueue.exceptions import InvalidArgument

CODE_FENCE = re.compile(r"(```+|~~~+) ?\w*")
_NON_SPACE = re.compile(r"[^ \t\r\n]")


def get_max_record_length(max_payload_bytes: int) -> int:
    """Return a record's maximum length in characters, allowing for escapes and indentation."""
    return max(8 * max_payload_bytes, 2**20)


def describe_limit(max_length: int) -> str:
    """Return the error text for a record that is too long to be parsed."""
    return f"longer than {max_length:,} characters, so it would exceed MAX_PAYLOAD_BYTES"


def read_lines(text: TextIO, max_length: int) -> Iterator[str]:
    """Yield each line, truncated to `max_length + 1` characters."""
    rest = ""
    while line := text.readline(max_length + 1):
        if line != "\n" or not rest.endswith("\r"):  # The limit can split a CRLF.
            yield line
        rest = line
        while len(rest) > max_length and not rest.endswith(("\r", "\n")):
            rest = text.readline(max_length + 1)


class ArrayReader:
    """Iterate over a JSON array, raising InvalidArgument for an invalid or oversized item."""

    def __init__(self, text: TextIO, max_length: int) -> None:
        self._text = text
        self._max_length = max_length
        self._buffer, self._position = "", 0
        self._decoder = json.JSONDecoder()

    def __iter__(self) -> Iterator[Any]:
        if not self._accept("["):
            raise _invalid_array("it must start with '['")
        count = 0
        while not self._accept("]"):
            if count and not self._accept(","):
                raise _invalid_array(f"expected ',' or ']' after item {count}")
            count += 1
            yield self._read_item(count)
        if self._peek():
            raise _invalid_array("unexpected text after the closing ']'")

    def _read_item(self, number: int) -> Any:
        self._peek()
        try:
            item, self._position = self._decoder.raw_decode(self._buffer, self._position)
        except (ValueError, RecursionError) as error:
            reason = str(getattr(error, "msg", error)).removesuffix(" starting at")
            problem = f"item {number} is invalid JSON ({reason})"
            if self._text.read(1):  # The item may continue beyond the buffer.
                raise InvalidArgument(f"{problem} or {describe_limit(self._max_length)}") from None
            raise _invalid_array(problem) from None
        return item

    def _accept(self, character: str) -> bool:
        is_next = self._peek() == character
        self._position += is_next
        return is_next

    def _peek(self) -> str:
        """Skip whitespace and code fences, and return the next character, if any."""
        while True:
            match = _NON_SPACE.search(self._buffer, self._position)
            self._position = match.start() if match else len(self._buffer)
            is_filled = len(self._buffer) - self._position >= self._max_length
            if not is_filled and (more := self._text.read(self._max_length)):
                self._buffer, self._position = self._buffer[self._position :] + more, 0
            elif fence := CODE_FENCE.match(self._buffer, self._position):
                self._position = fence.end()
            else:
                return match[0] if match else ""


def _invalid_array(problem: str) -> InvalidArgument:
    return InvalidArgument(f"the file is not a JSON array: {problem}")
