"""Collect what is known about one message, for its admin page and the `message` subcommand."""

from __future__ import annotations

from groupqueue.reports.message_details.base import MessageDetails, get_visible_result
from groupqueue.reports.message_details.lookup import (
    find_by_id,
    find_message,
    strip_ellipsis,
)
from groupqueue.reports.message_details.wording import describe_message

__all__ = [
    "MessageDetails",
    "describe_message",
    "find_by_id",
    "find_message",
    "get_visible_result",
    "strip_ellipsis",
]
