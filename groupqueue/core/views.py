"""Former import path, kept for compatibility. Import from `groupqueue` instead."""

from groupqueue.core.inspection.dead_letters import DeadLetter
from groupqueue.core.inspection.dead_letters import DeadLetterFilter as LetterFilter
from groupqueue.core.inspection.dead_letters import DeadLetterPage as Letters
from groupqueue.core.inspection.explanations import Explanation
from groupqueue.core.inspection.stored_messages import MessagePage as Peeked
from groupqueue.core.inspection.stored_messages import Scheduled, StoredMessage
from groupqueue.core.inspection.stored_messages import ScheduledPage as Agenda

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
