"""Test how the messages of a task's earlier errors are shortened and restored."""

from __future__ import annotations

from groupqueue.core import task_errors
from groupqueue.core.codec import JSONCodec
from groupqueue.core.task_errors import StoredError
from groupqueue.core.task_results import TaskEvent

CODEC = JSONCodec()


def store(*messages: str) -> list[TaskEvent]:
    """Return the entries of a task that has failed with these messages, after shortening."""
    entries = []
    for number, message in enumerate(messages):
        error = StoredError("builtins.ValueError", "frame\n" * 1000 + message, message=message)
        detail = task_errors.encode_error(error, "t", CODEC)
        fields = dict.fromkeys(TaskEvent._fields, number) | {"state": "READY", "detail": detail}
        entries.append(TaskEvent(**fields))
    shortened = {entry.at_ms: entry for entry in task_errors.shorten_errors(entries, "t", CODEC)}
    return [shortened.get(entry.at_ms, entry) for entry in entries]


def read_messages(entries: list[TaskEvent]) -> list[str]:
    return [error.message for _, error in task_errors.read_errors(entries, CODEC)]


def test_repeated_message_is_stored_whole_only_once() -> None:
    message = "x" * 1000

    entries = store(message, message, message)

    assert [len(entry.detail) < len(message) for entry in entries] == [True, True, False]
    assert read_messages(entries) == [message] * 3


def test_shortened_error_keeps_the_start_of_its_message() -> None:
    entries = store("a" * 1000, "b" * 1000, "c" * 1000)

    assert read_messages(entries) == ["a" * 1000, "b" * 200, "c" * 1000]
