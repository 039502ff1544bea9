"""Bound the tracebacks in a task's record, and read them back.

A shortened entry is still a complete error, so every release can read it. It has the end of its
traceback, and a header with the digest of the whole. If another entry has a traceback with that
digest, nothing is lost.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.codec import Codec
from groupqueue.core.task_results import TaskEvent

MAX_EARLIER_CHARACTERS = 10_000
"""The total length of the tracebacks that are kept whole besides the last one."""
SUMMARY_CHARACTERS = 200
MIN_SHORTENED_CHARACTERS = 300
"""Shortening a traceback below this length would save nothing."""
_DIGEST_HEADER = "digest"


class StoredError(NamedTuple):
    """The error of one attempt."""

    exception_class_path: str
    traceback: str
    digest: str = ""
    """Identifies the whole traceback, if this one was shortened."""


def read_errors(entries: Sequence[TaskEvent], codec: Codec) -> list[tuple[TaskEvent, StoredError]]:
    """Return the failed attempts and their errors, with the repeated tracebacks restored."""
    stored = _decode_errors(entries, codec)
    tracebacks = {_get_digest(error.traceback): error.traceback for _, error in stored}
    return [
        (entry, error._replace(traceback=tracebacks.get(error.digest, error.traceback)))
        for entry, error in stored
    ]


def shorten_errors(entries: Sequence[TaskEvent], topic: str, codec: Codec) -> list[TaskEvent]:
    """Return replacements for the entries whose tracebacks needn't stay whole.

    A repeated traceback is kept in its last entry, because the oldest entries are dropped first.
    Of different tracebacks, the last one is kept, and as many of the earliest as fit.
    """
    stored = _decode_errors(entries, codec)
    last_indexes = {error.traceback: index for index, (_, error) in enumerate(stored)}
    characters_left = MAX_EARLIER_CHARACTERS
    replacements = []
    for index, (entry, error) in enumerate(stored[:-1]):
        length = len(error.traceback)
        if length < MIN_SHORTENED_CHARACTERS:
            continue
        is_repeated = last_indexes[error.traceback] > index
        if not is_repeated and length <= characters_left:
            characters_left -= length
        else:
            replacements.append(entry._replace(detail=_encode_summary(error, topic, codec)))
    return replacements


def _decode_errors(
    entries: Sequence[TaskEvent], codec: Codec
) -> list[tuple[TaskEvent, StoredError]]:
    return [
        (entry, _decode_error(entry.detail, codec))
        for entry in entries
        if entry.state in ("READY", "FAILED") and entry.detail
    ]


def _decode_error(detail: bytes, codec: Codec) -> StoredError:
    try:
        _, fields, headers = codec.decode(detail)
        return StoredError(
            str(fields["exception_class_path"]),
            str(fields["traceback"]),
            str(headers.get(_DIGEST_HEADER, "")),
        )
    except Exception:  # A custom codec can raise anything, for example after a change of keys.
        return StoredError(
            "groupqueue.exceptions.CorruptMessage", "the stored error cannot be decoded"
        )


def _encode_summary(error: StoredError, topic: str, codec: Codec) -> bytes:
    fields = {
        "exception_class_path": error.exception_class_path,
        "traceback": f"[Shortened] ...{error.traceback[-SUMMARY_CHARACTERS:]}",
    }
    return codec.encode(topic, fields, {_DIGEST_HEADER: _get_digest(error.traceback)})


def _get_digest(traceback: str) -> str:
    return hashlib.blake2b(traceback.encode(errors="replace"), digest_size=8).hexdigest()
