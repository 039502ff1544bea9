"""Encode the errors in a task's record, bound their tracebacks, and read them back.

An error's payload has exactly the fields of Django's `TaskError`, because some releases pass it to
that class. Everything else is in its headers.

A shortened entry is still a complete error, so every release can read it. It has the start of its
message, the end of its traceback, and a header with the digest of the whole traceback. If another
entry has a traceback with that digest, nothing is lost, so a repeated error keeps only the digest.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from groupqueue.core.codec import Codec
from groupqueue.core.exception_chains import get_message
from groupqueue.core.task_results import TaskEvent, TaskRecord
from groupqueue.core.text_formatting import format_traceback
from groupqueue.exceptions import GroupQueueError, Reject, TaskCancelled

# Longer tracebacks are truncated at the start, because the end shows where the error was raised.
MAX_TRACEBACK_LENGTH = 10_000
MAX_MESSAGE_LENGTH = 1000
MAX_EARLIER_CHARACTERS = 10_000
"""The total length of the tracebacks that are kept whole besides the last one."""
SUMMARY_CHARACTERS = 200
MIN_SHORTENED_CHARACTERS = 300
"""Shortening a traceback below this length would save nothing."""
OBJECT_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+(?=>)")
_UNDECODABLE = "the stored error cannot be decoded"
_REPEATED = "[Repeated]"
_DIGEST_HEADER = "digest"
_MESSAGE_HEADER = "message"
_EXPECTED_HEADER = "expected"
_CANCELLED_HEADER = "cancelled"


class StoredError(NamedTuple):
    """The error of one attempt."""

    exception_class_path: str
    traceback: str
    digest: str = ""
    """Identifies the whole traceback, if this one was shortened."""
    message: str = ""
    """Empty if an earlier release stored the error."""
    is_expected: bool = False
    """Whether the task was declined with this error."""
    is_cancelled: bool = False
    """Whether the task has ended as cancelled with this error."""


class AlreadyDeclined(GroupQueueError):
    """Stands in for the expected error with which an earlier delivery of a `once` call ended."""

    def __init__(self, stored: StoredError) -> None:
        super().__init__(f"an earlier delivery raised {stored.exception_class_path}")
        self.stored = stored


def serialize_error(error: BaseException, traceback: str = "") -> StoredError:
    """Return what a task's record keeps of an error. Pass its traceback if that is at hand."""
    if isinstance(error, AlreadyDeclined):
        return error.stored
    if isinstance(error, Reject) and error.__cause__ is not None:
        error = error.__cause__  # Reject only says not to retry. Its cause says what went wrong.
        traceback = ""
    text = (traceback or format_traceback(error))[-MAX_TRACEBACK_LENGTH:]
    path = get_class_path(type(error))
    return StoredError(path, _replace_surrogates(text), message=get_error_message(error))


def get_error_message(error: BaseException) -> str:
    """Return the `message` of the TaskError for an error."""
    return _replace_surrogates(get_message(error)[:MAX_MESSAGE_LENGTH])


def get_class_path(error_class: type[BaseException]) -> str:
    """Return the `exception_class_path` of the TaskError for an error."""
    return f"{error_class.__module__}.{error_class.__qualname__}"


def encode_error(error: StoredError, topic: str, codec: Codec) -> bytes:
    """Return the `detail` of an entry for an error."""
    fields = {"exception_class_path": error.exception_class_path, "traceback": error.traceback}
    headers = {
        _DIGEST_HEADER: error.digest,
        _MESSAGE_HEADER: error.message,
        _EXPECTED_HEADER: "1" if error.is_expected else "",
        _CANCELLED_HEADER: "1" if error.is_cancelled else "",
    }
    return codec.encode(topic, fields, {name: text for name, text in headers.items() if text})


def decode_error(detail: bytes, codec: Codec) -> StoredError:
    """Undo `encode_error`."""
    try:
        _, fields, headers = codec.decode(detail)
        return StoredError(
            str(fields["exception_class_path"]),
            str(fields["traceback"]),
            str(headers.get(_DIGEST_HEADER, "")),
            str(headers.get(_MESSAGE_HEADER, "")),
            _EXPECTED_HEADER in headers,
            _CANCELLED_HEADER in headers,
        )
    except Exception:  # A custom codec can raise anything, for example after a change of keys.
        return StoredError(
            "groupqueue.exceptions.CorruptMessage", _UNDECODABLE, message=_UNDECODABLE
        )


def read_errors(entries: Sequence[TaskEvent], codec: Codec) -> list[tuple[TaskEvent, StoredError]]:
    """Return the failed attempts and their errors, with the repeated tracebacks restored."""
    stored = _decode_errors(entries, codec)
    # The last of a repeated error may have been shortened since.
    by_digest = {error.digest: error for _, error in stored if error.digest}
    by_digest |= {_get_digest(error.traceback): error for _, error in stored}
    return [(entry, _restore(error, by_digest.get(error.digest))) for entry, error in stored]


def is_declined(record: TaskRecord, codec: Codec) -> bool:
    """Return whether a task has ended with an expected error."""
    if record.state != "FAILED" or not record.is_missing:
        return False
    return any(error.is_expected for _, error in _decode_errors(record.entries[-1:], codec))


def is_cancelled(record: TaskRecord, codec: Codec) -> bool:
    """Return whether a task was cancelled, or has raised TaskCancelled without being asked to."""
    if record.cancelled_ms:
        return True
    if record.state != "FAILED" or not record.is_missing:
        return False
    return any(error.is_cancelled for _, error in _decode_errors(record.entries[-1:], codec))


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
        last_index = last_indexes[error.traceback]
        if error.digest or error.traceback == _UNDECODABLE:
            continue
        if last_index > index:
            _entry, last = stored[last_index]
            shorter = _refer_to(error, last)
        elif length < MIN_SHORTENED_CHARACTERS:
            continue
        elif length <= characters_left:
            characters_left -= length
            continue
        else:
            shorter = _summarize(error)
        replacements.append(entry._replace(detail=encode_error(shorter, topic, codec)))
    return replacements


def _decode_errors(
    entries: Sequence[TaskEvent], codec: Codec
) -> list[tuple[TaskEvent, StoredError]]:
    return [
        (entry, _decode_entry(entry, codec))
        for entry in entries
        if entry.state in ("READY", "FAILED") and entry.detail
    ]


def _decode_entry(entry: TaskEvent, codec: Codec) -> StoredError:
    error = decode_error(entry.detail, codec)
    if entry.state == "FAILED" and error.exception_class_path == get_class_path(TaskCancelled):
        return error._replace(is_cancelled=True)  # Earlier releases didn't store the header.
    return error


def _restore(error: StoredError, whole: StoredError | None) -> StoredError:
    """Undo the shortening of an error, given another one with the same traceback."""
    if whole is None:
        return error
    # A very long message starts before the stored part of the traceback, so it may differ.
    message = whole.message if whole.message.startswith(error.message) else error.message
    return error._replace(traceback=whole.traceback, message=message)


def _refer_to(error: StoredError, last: StoredError) -> StoredError:
    """Return what to keep of an error that has the same traceback as a later one."""
    is_same = OBJECT_ADDRESS.sub("", error.message) == OBJECT_ADDRESS.sub("", last.message)
    message = "" if is_same else error.message[:SUMMARY_CHARACTERS]
    return error._replace(traceback=_REPEATED, digest=_get_digest(error.traceback), message=message)


def _summarize(error: StoredError) -> StoredError:
    return error._replace(
        traceback=f"[Shortened] ...{error.traceback[-SUMMARY_CHARACTERS:]}",
        digest=_get_digest(error.traceback),
        message=error.message[:SUMMARY_CHARACTERS],
    )


def _replace_surrogates(text: str) -> str:
    """Replace lone surrogates, which can occur in file names and cannot be encoded."""
    return text.encode(errors="replace").decode()


def _get_digest(traceback: str) -> str:
    return hashlib.blake2b(traceback.encode(errors="replace"), digest_size=8).hexdigest()
