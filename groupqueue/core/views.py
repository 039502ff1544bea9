"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.inspection.group_and_message_details import (
    Agenda,
    DeadLetter,
    Explanation,
    LetterFilter,
    Letters,
    Peeked,
    Scheduled,
    StoredMessage,
)

__all__ = [
    "Agenda",
    "DeadLetter",
    "Explanation",
    "LetterFilter",
    "Letters",
    "Peeked",
    "Scheduled",
    "StoredMessage",
]
